"""The exceptions, which `quarry_store` exports too. A missing key is not an error: gets return `None`."""

from collections.abc import Sequence


class QuarryError(Exception):
    """The base of all errors."""

    key: str | bytes | None = None
    """The key as the caller passed it, if the error concerns one."""
    retryable: bool = False
    """Whether the same call may succeed later."""

    def __str__(self) -> str:
        return super().__str__() if self.key is None else f"key {self.key[:100]!r}: {super().__str__()}"


class InvalidArgumentError(QuarryError, ValueError):
    """A key, value, buffer or option is outside its limits."""


class ConfigurationError(QuarryError):
    """The cluster file, the credentials, libfabric or this machine's clock is unusable."""


class NamespaceNotFoundError(QuarryError, LookupError):
    """The namespace does not exist."""


class ObjectNotFoundError(QuarryError, LookupError):
    """The object to open, stream or persist does not exist."""


class VersionNotFoundError(QuarryError, LookupError):
    """The model does not keep this version of its weights, or has none."""


class ConflictError(QuarryError):
    """The key is not at the expected version, its delete is pending, or another writer or trainer has won."""


class AlreadyExistsError(ConflictError):
    """The key or the namespace exists."""


class NoSpaceError(QuarryError):
    """Memory, journals, a quota or the number of pins is exhausted."""


class UnavailableError(QuarryError):
    """A node or origin that the call needs does not respond."""


class DeadlineError(UnavailableError, TimeoutError):
    """The timeout passed. A put wrote nothing."""


class IndeterminateError(UnavailableError):
    """A put, delete or pin may or may not have taken effect."""


class OriginError(QuarryError):
    """The origin refused a data node's request, or its bucket, container or folder does not exist."""


class UploadError(QuarryError):
    """The cluster has the object, but it was not uploaded. `Objects.stat` has the state and the cause."""


class UploadTimeoutError(UploadError, UnavailableError, TimeoutError):
    """The wait for an upload ended. The upload continues."""


class IntegrityError(QuarryError):
    """No copy passed its checksum, unless it is an `UntrustedError`."""


class UntrustedError(IntegrityError, ConfigurationError):
    """Credentials were rejected, or a reply failed its signature check. It says nothing about the stored bytes."""


class LostError(QuarryError):
    """A durable value, an object or a version of weights exists, but no node has a copy of all of it."""


class PinExpiredError(QuarryError):
    """The pin could not be renewed in time."""


class ClosedError(QuarryError):
    """The client, pin or writer is closed, or a pin or open object belongs to the parent of a forked process."""


class RefusedError(QuarryError):
    """The cluster refused the request, for example because the credentials lack the role."""


class NamespaceForbiddenError(RefusedError, PermissionError):
    """The credentials are limited to other namespaces."""


class BatchError(QuarryError):
    """Some items of a batch failed, and the others took effect. `key` is that of the first failure."""

    results: Sequence[object] = ()
    """The result or the `QuarryError` of each item, in order."""

    @property
    def errors(self) -> list[QuarryError]:
        """The errors in `results`."""
        return [result for result in self.results if isinstance(result, QuarryError)]


class BatchUnavailableError(BatchError, UnavailableError):
    """A `BatchError` whose failures are all `UnavailableError`, so that one handler covers every timeout."""
