"""Decides whether an engine may share its blocks. The adapters report the events, and gather the evidence.

A name may separate, but only content may join. An engine shares its keys only while there is evidence of the weights
that computed all KV in its own cache: their files, commit or published version until they change, and otherwise a sum
of their tensors. Where neither can cover the weights, a name that the user has set stands in. In all other
cases, the keys get a private tag, which changes whenever that KV may have changed.
"""

import uuid
from concurrent.futures import Future
from dataclasses import dataclass
from typing import NamedTuple

from ...errors import ConfigurationError

UNVERSIONED = "default"
"""The version that SGLang and vLLM report until they are given one."""


@dataclass(frozen=True)
class Evidence:
    """What the files or the tensors show of the weights."""

    content: str = ""
    """Differs between any two sets of the weights that it covers. Empty if it covers none."""
    gap: str = ""
    """Sentences that tell a user why it does not cover all weights. Empty if it does."""
    allows_name: bool = False
    """Whether the gap lies in the set-up, so that a name may stand in. After a fault or a change, none does."""


class Sharing(NamedTuple):
    """The part of a key that stands for the weights."""

    weights: str
    is_named: bool = False
    """Whether a name stands in for content. The keys must then say where the weights came from too."""
    is_private: bool = False
    why_private: str = ""
    """The cause and its remedy. Empty if the evidence is on its way."""


class Advice(NamedTuple):
    """Sentences that tell a user what to do in one engine."""

    to_name: str
    to_version: str
    to_flush: str


class Weights:
    """The weights of one engine. It is not safe for threads.

    `files` is the evidence of the weights that the engine has loaded at its start. `is_named` says whether the user has
    given those a name, and `has_run` whether the training run has one. The adapter adds all names to the keys.
    """

    def __init__(self, files: Future[Evidence], advice: Advice, *, is_named: bool, has_run: bool) -> None:
        self._files = files
        self._advice = advice
        self._is_named = is_named
        self.has_run = has_run
        self._tag = uuid.uuid4().hex
        # The latest sum, and the one from before any change.
        self._tensors: Evidence | None = None
        self._loaded_tensors: Evidence | None = None
        # Whether the weights may have changed since the start, and since the latest sum.
        self.may_have_changed = False
        self._is_in_doubt = False
        # Whether the engine's own cache has KV from before the doubt, and from weights that are now gone.
        self._holds_earlier_kv = False
        self._holds_old_kv = False
        self._outdated_version = UNVERSIONED

    @property
    def needs_sum(self) -> bool:
        """Whether the adapter should call `record_sum` before the engine computes more KV."""
        if self._holds_old_kv:
            # No sum could end the private keys, so an update of many calls costs only one.
            return False
        if self._is_in_doubt:
            return True
        return self._tensors is None and self._files.done() and bool(self._files.result().gap)

    @property
    def lacks_baseline(self) -> bool:
        """Whether a `record_sum` now would let later sums show that the weights are still those of the start."""
        return not self.may_have_changed and self._tensors is None

    def begin_update(self, version: str, *, holds_kv: bool) -> None:
        """A call may change the weights of `version`, even if it fails. `holds_kv` is about the engine's own cache."""
        self.doubt(holds_kv=holds_kv)
        self._outdated_version = version
        if self._tensors is not None and self._tensors.gap:
            # An equal sum could not show that the call has kept the weights.
            self._tensors = self._loaded_tensors = None

    def load_published(self, version: str, *, holds_kv: bool) -> None:
        """The engine has replaced all its weights by a published version, as if it had started with that."""
        self._files = Future()
        self._files.set_result(published(version))
        self._tensors = self._loaded_tensors = None
        self._holds_old_kv |= holds_kv or self._holds_earlier_kv
        self.may_have_changed = self._is_in_doubt = self._holds_earlier_kv = False
        self._tag = uuid.uuid4().hex

    def forget_start(self) -> None:
        """The user has declared an update. Its replicas may have started from other files, so only a sum joins them."""
        self._loaded_tensors = None

    def doubt(self, *, holds_kv: bool) -> None:
        """The weights may have changed without a call that the adapter sees."""
        self.may_have_changed = self._is_in_doubt = True
        self._holds_earlier_kv |= holds_kv
        self._tag = uuid.uuid4().hex

    def distrust_kv(self) -> None:
        """The engine's own cache holds KV for which no sum can vouch."""
        self._holds_old_kv = True

    def record_sum(self, tensors: Evidence) -> None:
        """The sum of all ranks' tensors. The engine has computed no KV since the last doubt, or has reported it."""
        if not self.may_have_changed:
            self._loaded_tensors = tensors
        if not (tensors.content and tensors == self._tensors):
            self._holds_old_kv |= self._holds_earlier_kv
        self._tensors = tensors
        self._is_in_doubt = self._holds_earlier_kv = False

    def flush(self) -> None:
        """The engine has dropped all KV in its own cache."""
        if self._holds_old_kv or self._holds_earlier_kv:
            self._tag = uuid.uuid4().hex
        self._holds_old_kv = self._holds_earlier_kv = False

    def sharing(self, version: str) -> Sharing:
        """The weights in the keys of the blocks that the engine computes now, under `version`."""
        if self._holds_old_kv:
            return self._private(f"Its own cache still holds KV from before a weight update. {self._advice.to_flush}")
        if self._is_in_doubt:
            return self._private()

        tensors = self._tensors
        if tensors is None or not self.may_have_changed or (tensors.content and tensors == self._loaded_tensors):
            return self._as_loaded()
        return self._as_updated(tensors, version)

    def _as_loaded(self) -> Sharing:
        if not self._files.done():
            return self._private()
        files, tensors = self._files.result(), self._tensors
        if not files.gap:
            return Sharing(files.content)
        if tensors is None:
            return self._private()
        if not tensors.gap:
            return Sharing(tensors.content)

        if files.allows_name and self._is_named:
            return Sharing(f"named:{tensors.content}", is_named=True)
        return self._private(files.gap, tensors.gap, self._advice.to_name if files.allows_name else "")

    def _as_updated(self, tensors: Evidence, version: str) -> Sharing:
        if not tensors.gap:
            return Sharing(tensors.content)
        if not tensors.allows_name:
            return self._private("Its weights may have been updated.", tensors.gap)

        remedies = []
        if version in (UNVERSIONED, self._outdated_version):
            remedies.append(f"Their version is still {version!r}. {self._advice.to_version}")
        if not self.has_run:
            remedies.append('Name each attempt of the training run in Quarry\'s setting "training_run".')
        if remedies:
            return self._private("Its weights may have been updated.", tensors.gap, *remedies)
        return Sharing(f"named:{tensors.content}", is_named=True)

    def _private(self, *sentences: str) -> Sharing:
        return Sharing(f"private:{self._tag}", is_private=True, why_private=" ".join(filter(None, sentences)))


def published(version: str) -> Evidence:
    """The ID of a version is random, and its tensors never change."""
    return Evidence(f"published:{version}")


def name_setting(name: str, value: object) -> str | None:
    """Checks a setting such as `salt` or `training_run`. A number may be quoted or not."""
    if value is None or value == "":
        return None
    if isinstance(value, bool) or not isinstance(value, str | int | float):
        raise ConfigurationError(f"the Quarry setting {name!r} must be a name, but is {value!r}")
    return str(value)
