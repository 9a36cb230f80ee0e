"""The fsspec file system for `quarry://NAMESPACE/KEY`. fsspec finds it by its entry point."""

from ._filesystem import QuarryFileSystem

__all__ = ["QuarryFileSystem"]
