"""The parts of the project that the paper's experiment does not need."""

# Each extension, with the packages or modules that hold it.
EXTENSIONS = {
    "join": ["decent.join", "scripts.joining"],
    "DiLoCo": ["decent.diloco"],
    "int8 and int1": ["decent.codecs.int8", "decent.codecs.int1"],
    "Llama": ["decent.models.llama"],
    "the predictions": ["scripts.prediction", "scripts.common.runtime_model", "scripts.common.hardware"],
    "the laboratory": ["scripts.lab"],
}
EXTENSION_MODULES = [module for modules in EXTENSIONS.values() for module in modules]
