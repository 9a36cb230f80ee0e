"""Checkpoints that are saved, copied and deleted through the file system."""
