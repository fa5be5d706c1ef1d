"""Whether the code of one release can continue a run that another release has started."""
