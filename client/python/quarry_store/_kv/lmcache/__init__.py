"""The parts of the adapter for LMCache's server, and of the connector through which vLLM reaches that."""
