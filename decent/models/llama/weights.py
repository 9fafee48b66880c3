"""Convert state dicts between our Llama and that of transformers."""

from decent.models.base import LanguageModel
from decent.models.facts import LlamaArchitecture
from decent.models.weights import Weights, load_converted_


def llama_to_hugging_face(state: Weights) -> Weights:
    """Convert a state dict of Llama to one of Hugging Face's LlamaForCausalLM."""
    return {LlamaArchitecture.to_hf_name(name): tensor for name, tensor in state.items()}


def load_llama_weights_(model: LanguageModel, state: Weights) -> None:
    """Load a state dict of Llama or of LlamaForCausalLM."""
    # Early versions of transformers saved the rotary frequencies, which follow from rope_theta.
    redundant = ("lm_head.weight", "rotary_emb.inv_freq")
    weights = {LlamaArchitecture.from_hf_name(name): x for name, x in state.items() if not name.endswith(redundant)}
    load_converted_(model, weights, state)
