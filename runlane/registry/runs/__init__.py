"""The engine that changes runs: it starts, advances, cancels and repeats them."""
