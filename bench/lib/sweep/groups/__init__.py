"""The rows of the sweep. Each group starts its own members, and its rows share their data."""
