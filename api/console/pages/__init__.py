"""The web console's pages, one module per topic. Importing a module registers its routes."""
