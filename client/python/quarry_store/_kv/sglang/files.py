"""Finds evidence in the files that an SGLang server has read at its start.

SGLang imports a backend after it has loaded the model, and keeps no record of the folder. This module therefore repeats
its choice, and reports a gap wherever that choice may have been another. One rank on each host reads the files.
"""

import os
import re
import socket
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, wait
from typing import Any

import psutil
from huggingface_hub import constants

from ..._core.background import in_background
from ..identity.fingerprint import cached_repository, hub_model, is_snapshot, model_files
from ..identity.model_files import examine
from ..identity.sharing import Evidence
from .config import file_arguments
from .ranks import Ranks

# These choose the same files of a checkpoint, and read them as they are.
_PLAIN_LOADERS = {"auto", "fastsafetensors", "instanttensor", "runai_streamer", "safetensors"}
# These too read only the model's own folder. Others take the weights from a peer, a daemon, a URL or a converted copy.
_OTHER_FILE_LOADERS = {"flash_rl", "gguf", "layered", "mistral", "pt", "sharded_state"}
_LAUNCH = re.compile(r"sglang-run-(?P<time>\d+\.\d+)-\d+")
_COMMIT = re.compile(r"[0-9a-f]{40}")
# The kernel takes the times of files from a clock that lags by up to one tick.
_TICK_SECONDS = 0.01
_SMALL_MODEL_SECONDS = 0.1
_OTHER_HOSTS_SECONDS_MAX = 3600.0

Arguments = Mapping[str, Any]
Location = tuple[str, str | None]
"""A path, or the name of a repository on Hugging Face, with its revision."""


def locations(arguments: Arguments) -> list[Location]:
    """Where the model and its draft model come from."""
    found = [(arguments["model_path"], arguments["revision"])]
    if draft := arguments["speculative_draft_model_path"]:
        found.append((draft, arguments["speculative_draft_model_revision"]))
    return found


def examine_models(arguments: Arguments, model: object, ranks: Ranks) -> Future[Evidence]:
    """The evidence of `model` and of its draft model, which the server has just loaded."""
    loaders = [arguments["load_format"]]
    if arguments["speculative_draft_model_path"]:
        loaders.append(arguments["speculative_draft_load_format"] or loaders[0])
    if cause := _why_files_do_not_suffice(arguments, loaders, model):
        return known(Evidence(gap=cause, allows_name=True))

    # A model can be its own draft model, and its folder needs to be read only once.
    models = locations(arguments)
    if len(models) == 2 and models[0][0] == models[1][0] and os.path.exists(models[0][0]):
        models.pop()

    def work() -> Evidence:
        files = _examine(models, arguments["download_dir"])
        if files.gap or _PLAIN_LOADERS.issuperset(loaders):
            return files
        return Evidence(f"{files.content} {loaders} {arguments['model_loader_extra_config']}")

    return _on_each_host(ranks, "model files", work)


def examine_additions(arguments: Arguments, ranks: Ranks) -> Future[Evidence]:
    """The evidence of the LoRA adapters and other files on the command line, which no sum of the tensors covers.

    An adapter that SGLang loads later, or again, gets a random ID, which already separates its pages.
    """
    # SGLang parses this list only if LoRA is enabled.
    named = [getattr(adapter, "lora_path", None) for adapter in arguments["loras"] or ()]
    adapters = sorted(filter(None, [*named, arguments.get("uno_lora_path")]))
    paths = [*adapters, *file_arguments(arguments).values()]
    if not paths:
        return known(Evidence())

    def work() -> Evidence:
        files = _examine([(path, None) for path in paths], arguments["download_dir"])
        # A page's hash names its adapter by the path, so equal keys must mean equal content at each path.
        return files if files.gap else Evidence(f"{adapters} {files.content}")

    return _on_each_host(ranks, "added files", work)


def known(evidence: Evidence) -> Future[Evidence]:
    future: Future[Evidence] = Future()
    future.set_result(evidence)
    return future


def _why_files_do_not_suffice(arguments: Arguments, loaders: Sequence[object], model: object) -> str | None:
    if arguments.get("weight_cache_mode", "off") != "off":
        return "Its weights come from the weight cache's daemon."
    if others := [loader for loader in loaders if loader not in _PLAIN_LOADERS | _OTHER_FILE_LOADERS]:
        return f"The loader {others[0]!r} does not only read the model's folder."
    patterns = getattr(model, "allow_patterns_overrides", None) or ()
    if getattr(model, "secondary_weights", None) or any("/" in pattern for pattern in patterns):
        return "The model loads weights from further folders."
    return None


def _on_each_host(ranks: Ranks, topic: str, work: Callable[[], Evidence]) -> Future[Evidence]:
    """The KV of each rank depends on the files of all hosts. A short wait lets a small model share at once."""
    launch = os.environ.get("SGLANG_RUN_ID")
    is_reader = not launch or ranks.claim(f"{topic}/{socket.gethostname()}/{launch}")

    def examine_and_compare() -> Evidence:
        try:
            own = work() if is_reader else None
        except OSError as error:
            own = Evidence(gap=f"Its {topic} cannot be read: {error}.")
        ranks.report(topic, "start", own)

        hosts = ranks.gather(topic, "start", _OTHER_HOSTS_SECONDS_MAX)
        if gaps := [host for host in hosts if host.gap]:
            return Evidence(gap=gaps[0].gap, allows_name=all(host.allows_name for host in gaps))
        if len(set(hosts)) > 1:
            return Evidence(gap=f"Its hosts have different {topic}. Restart it with the same ones on all.")
        return hosts[0]

    future = in_background(examine_and_compare)
    wait([future], _SMALL_MODEL_SECONDS)
    return future


def _examine(models: Sequence[Location], download_dir: str | None) -> Evidence:
    launched_at = _launch_time()
    caches = [cache for cache in (download_dir, constants.HF_HUB_CACHE) if cache]
    sources: list[str] = []
    for name, revision in models:
        is_local = os.path.exists(os.path.expanduser(name))
        snapshots = [] if is_local else _possible_snapshots(name, revision or "main", caches, launched_at)
        if len(snapshots) > 1:
            return Evidence(gap=f"It may have loaded any of several cached commits of {name!r}. Restart it.")
        sources.append(snapshots.pop() if snapshots else name)
    return examine(sources, launched_at)


def _possible_snapshots(name: str, revision: str, caches: Sequence[str], launched_at: float) -> list[str]:
    """The folders that the server may have loaded. SGLang follows the cache's own ref, and calls no server."""
    repositories = [cached_repository(cache, name) for cache in caches]
    if _COMMIT.fullmatch(revision):
        folders = [repository / "snapshots" / revision for repository in repositories]
    else:
        refs = {repository: ref for repository in repositories if (ref := repository / "refs" / revision).is_file()}
        folders = [repository / "snapshots" / ref.read_text().strip() for repository, ref in refs.items()]
        # The server's own download writes the ref too. That is no doubt while the cache has only one commit.
        if any(ref.stat().st_ctime >= launched_at - _TICK_SECONDS for ref in refs.values()):
            folders = [folder for repository in repositories for folder in repository.glob("snapshots/*")]
    # Two caches have the same files for a commit, unless one was altered.
    paths = filter(model_files, map(str, folders))
    return list({hub_model(path) if is_snapshot(path) else path: path for path in paths}.values())


def _launch_time() -> float:
    """A Unix time before which this rank, and the others of its launcher, have read no weights."""
    launch = _LAUNCH.fullmatch(os.environ.get("SGLANG_RUN_ID", ""))
    return float(launch["time"] if launch else psutil.Process().create_time())
