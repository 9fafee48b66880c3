"""Helpers of config.py: reading TOML files and overrides, and batch arithmetic. They do not import the schema."""
