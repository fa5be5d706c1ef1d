"""The API for scan definitions (graphs of scan steps) and config profiles (sets of tool options)."""
