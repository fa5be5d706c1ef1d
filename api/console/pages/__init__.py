"""Pages and actions by topic. Every module in this package is imported, which registers its routes."""
