"""The function that version 0.8's train.py calls before it starts."""


def skip_collection_at_exit() -> None:
    """Do nothing: Python's last garbage collections close the files that a user's code has left open."""
