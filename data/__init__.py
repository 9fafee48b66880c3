"""Dataset preparation (text to token files) and batch loading."""
