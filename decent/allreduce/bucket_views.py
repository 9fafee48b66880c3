"""A name in stored files: an AllReduceDP that versions 0.13 to 0.15 have pickled whole holds one of these."""


class BucketViews:
    """An attribute that nothing reads."""
