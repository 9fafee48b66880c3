"""The Llama architecture: an extension, which a run imports only if it trains one.

llama.py       the model. Read it first.
weights.py     converting its state dict from and to that of transformers
reference.py   the logits that transformers would compute

Its entry in ARCHITECTURES of ../facts.py describes it to the configuration, without torch.
"""

from decent.models.llama.llama import Llama
from decent.models.llama.reference import llama_logits
from decent.models.llama.weights import llama_to_hugging_face

__all__ = ["Llama", "llama_logits", "llama_to_hugging_face"]
