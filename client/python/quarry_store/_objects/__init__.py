"""Namespaces of objects."""
