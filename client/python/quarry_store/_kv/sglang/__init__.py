"""The parts of the backend for SGLang's hierarchical cache."""
