"""The registry finds implementations through the entry points of installed packages."""

import sys

import pytest

from ensemble_runtime.util.registry import PluginError, Registry

GROUP = "ensembles.test"


@pytest.fixture
def install(tmp_path, monkeypatch):
    def install_package(package, source, **entries):
        info = tmp_path / f"{package}-1.0.dist-info"
        info.mkdir()
        (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {package}\nVersion: 1.0\n")
        lines = "".join(f"{name} = {package}:{attribute}\n" for name, attribute in entries.items())
        (info / "entry_points.txt").write_text(f"[{GROUP}]\n{lines}")
        (tmp_path / f"{package}.py").write_text(source)
        monkeypatch.syspath_prepend(tmp_path)

    return install_package


def test_module_is_imported_on_first_use(install):
    install("lazy_plugin", "VALUE = 7", Seven="VALUE")
    registry = Registry(GROUP)
    assert registry.list_names() == ("Seven",) and "Seven" in registry
    assert "lazy_plugin" not in sys.modules
    assert registry.load("Seven") == 7


def test_unknown_name_is_rejected_with_the_installed_names(install):
    install("known_plugin", "VALUE = 7", Seven="VALUE")
    with pytest.raises(PluginError, match=r"'Eight'.*Seven"):
        Registry(GROUP).load("Eight")


def test_name_registered_by_two_packages_is_rejected(install):
    install("first_plugin", "VALUE = 1", Same="VALUE")
    install("second_plugin", "VALUE = 2", Same="VALUE")
    with pytest.raises(PluginError, match=r"first_plugin:VALUE and second_plugin:VALUE"):
        Registry(GROUP).load("Same")


def test_broken_plugin_does_not_affect_the_others(install):
    install("broken_plugin", "import absent_dependency", Broken="VALUE")
    install("sound_plugin", "VALUE = 7", Sound="VALUE")
    registry = Registry(GROUP)
    with pytest.raises(PluginError, match="absent_dependency"):
        registry.load("Broken")
    assert registry.load("Sound") == 7
