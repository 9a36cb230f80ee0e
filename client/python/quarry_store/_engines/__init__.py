"""What an engine's two jobs, `_kv` and `_weights/live`, have in common: its supported releases, and its plug-in."""
