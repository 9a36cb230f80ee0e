"""vLLM has two adapters, the `connector` and the older `tier`. The modules beside them serve both."""
