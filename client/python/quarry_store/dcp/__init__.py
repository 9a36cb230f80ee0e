"""Storage for `torch.distributed.checkpoint`, in torch's own format. Importing this module imports torch."""

from ._reader import QuarryReader, load_latest
from ._writer import QuarryWriter

__all__ = ["QuarryReader", "QuarryWriter", "load_latest"]
