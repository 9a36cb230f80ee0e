"""What all adapters share: the check of an engine's release, contained exceptions, and hooks."""

import sys
from collections.abc import Callable
from types import SimpleNamespace

import pytest

from quarry_store._engines.releases import Engine
from quarry_store._kv.faults import contained
from quarry_store._kv.identity.hooks import Call, Hooks
from quarry_store._kv.identity.plain import plain
from quarry_store.errors import ConfigurationError
from support import eventually

Install = Callable[[str], Engine]


@pytest.fixture
def install(monkeypatch: pytest.MonkeyPatch) -> Install:
    def install(version: str) -> Engine:
        class Core:
            def __init__(self) -> None:
                self._weights = None

            def update(self, name: str, *, is_draft: bool = False) -> str:
                if not name:
                    raise ValueError("no name")
                return name

        monkeypatch.setitem(sys.modules, "engine", SimpleNamespace(__version__=version, Core=Core))
        return Engine("Engine", "engine", (0, 34), (0, 36), why_not_older="have no tiers")

    return install


@pytest.mark.parametrize("version", ["0.34.0", "0.35.2.post1", "0.36.1+cu130", "0.36.0rc2.dev7+g12ab"])
def test_a_supported_release_starts_quietly(install: Install, version: str, caplog: pytest.LogCaptureFixture) -> None:
    with install(version).importing("engine:Core.update"):
        pass
    assert not caplog.text


@pytest.mark.parametrize("version", ["0.33.9", "0.9.2"])
def test_an_old_release_is_refused_before_the_imports(install: Install, version: str) -> None:
    message = f"support Engine {version}: install Engine 0.34 to 0.36. Older releases have no tiers."
    with pytest.raises(ConfigurationError, match=message), install(version).importing():
        pytest.fail("the imports ran")


@pytest.mark.parametrize("version", ["0.37.0", "0.100.0", "1.0.0", "0.1.dev9+g12ab", "dev"])
def test_an_untested_release_starts_with_a_warning_only_if_it_has_the_calls(
    install: Install, version: str, caplog: pytest.LogCaptureFixture
) -> None:
    engine = install(version)
    with pytest.raises(ConfigurationError, match=r"0\.34 to 0\.36.*'reload'"), engine.importing("engine:Core.reload"):
        pass
    assert not caplog.text
    with engine.importing("engine:Core.update", "engine:Core._weights"):
        pass
    assert f"but not with {version}" in caplog.text


def test_a_setting_without_a_text_of_its_own_is_described_by_its_content() -> None:
    class Scaling:
        def __init__(self, factor: int) -> None:
            self.factor = factor

    assert plain({"rope": Scaling(2), "_name_or_path": "/models/a"}) == plain({"rope": Scaling(2)})
    assert plain(Scaling(2)) != plain(Scaling(4))


def test_a_repeated_exception_yields_the_fallback_and_one_log_line(caplog: pytest.LogCaptureFixture) -> None:
    @contained(lambda keys: [False] * len(keys))
    def lookup(keys: list[int]) -> list[bool]:
        return [1 / key > 0 for key in keys]

    assert [lookup([1]), lookup([1, 0]), lookup([0])] == [[True], [False, False], [False]]
    eventually(lambda: caplog.records)
    assert [record.exc_info[0] for record in caplog.records] == [ZeroDivisionError]


def test_hooks_see_arguments_by_name_and_run_after_an_exception(install: Install) -> None:
    install("0.36.0")
    hooks, calls = Hooks(), []
    hooks.after("engine:Core", "update")(calls.append)
    core = sys.modules["engine"].Core()
    assert core.update("first") == "first"
    with pytest.raises(ValueError, match="no name"):
        core.update(name="", is_draft=True)
    assert calls == [
        Call(core, {"self": core, "name": "first", "is_draft": False}, "first"),
        Call(core, {"self": core, "name": "", "is_draft": True}, None),
    ]
    assert hooks.failure is None


@pytest.mark.parametrize(
    ("owner", "method"), [("engine:Core", "update"), ("engine:Core", "renamed"), ("engine.moved:Core", "update")]
)
def test_a_failed_or_missing_hook_stops_the_sharing_but_not_the_engine(
    install: Install, owner: str, method: str, caplog: pytest.LogCaptureFixture
) -> None:
    install("0.36.0")
    hooks = Hooks()
    hooks.before(owner, method)(lambda call: call.arguments["renamed"])
    assert sys.modules["engine"].Core().update("weights") == "weights"
    assert hooks.failure
    assert "shares no blocks" in caplog.text
