"""The tests, which CONTRIBUTING.md describes.

Without this file, an installed package that is also called `tests` would hide this one.
"""
