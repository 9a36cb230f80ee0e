"""The parts of `QuarryTier`, which lies behind the CPU tier of vLLM's own connector."""
