"""The helpers of tokenizer.py and vocabulary.py.

Reading a tokenizer needs these:

    boundaries.py  the tokens that begin and end a document
    generation.py  reading those tokens, and the decoding settings, from a Hugging Face model
    decoders.py    completing a self-made tokenizer, so that decoding restores the text

These check one that has been read:

    round_trip.py  noticing a tokenizer that loses text
    reconcile.py   which tokenizer to train with, given the dataset's and the model's
"""
