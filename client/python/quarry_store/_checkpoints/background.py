"""Reports the failures of background saves. Torch only stores them in a future, which a script may never read."""

import logging
import threading

_logger = logging.getLogger("quarry_store")


def log_failed_save(url: str, error: BaseException) -> None:
    """Logs nothing in the main thread, where the error reaches the script."""
    if threading.current_thread() is not threading.main_thread():
        _logger.error("The save of %s failed: %s", url, error)
