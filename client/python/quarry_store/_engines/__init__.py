"""How the adapters for SGLang and vLLM derive their keys."""
