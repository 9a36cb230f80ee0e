"""Connecting to a cluster, and starting one on this machine."""
