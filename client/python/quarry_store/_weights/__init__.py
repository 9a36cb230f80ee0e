"""Live weights. The native client has the format and the lifecycle, and this package adds tensors and ranks."""
