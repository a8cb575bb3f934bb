import pytest

from ensemble_operator.controller.settings import Settings, SettingsError, env_var_name

IMAGES = {
    "ENSEMBLES_RUNTIME_IMAGE_ONNX": "registry/runtime:onnx",
    "ENSEMBLES_RUNTIME_IMAGE_FULL": "registry/runtime:full",
}


def test_unset_variables_use_defaults():
    settings = Settings.from_environment(IMAGES | {"ENSEMBLES_NAMESPACE": "", "ENSEMBLES_SERVICE_HOST": "10.0.0.1"})

    assert settings.namespace == ""
    assert settings.resync_seconds == 600
    assert settings.runtime_image_onnx == "registry/runtime:onnx"


def test_numbers_are_parsed():
    settings = Settings.from_environment(
        IMAGES | {"ENSEMBLES_DEBOUNCE_SECONDS": "0.5", "ENSEMBLES_MAX_POD_CHANGES": "7"}
    )

    assert (settings.debounce_seconds, settings.max_pod_changes) == (0.5, 7)


def test_dra_drivers_are_parsed_from_json():
    words = '{"gpu.example.com": {"product": "model", "gpuKinds": ["accelerator"]}}'
    settings = Settings.from_environment(IMAGES | {"ENSEMBLES_DRA_DRIVERS": words})

    found = settings.dra_drivers["gpu.example.com"]
    assert (found.product, found.uuid, found.gpu_kinds) == ("model", "uuid", {"accelerator"})
    with pytest.raises(SettingsError, match="ENSEMBLES_DRA_DRIVERS"):
        Settings.from_environment(IMAGES | {"ENSEMBLES_DRA_DRIVERS": '{"gpu.example.com": {"produkt": "model"}}'})


def test_all_errors_are_reported_by_variable_name():
    with pytest.raises(SettingsError) as caught:
        Settings.from_environment({"ENSEMBLES_RUNTIME_IMAGE_ONNX": "x", "ENSEMBLES_RESYNC_SECONDS": "often"})

    lines = str(caught.value).splitlines()
    assert any(line.startswith("ENSEMBLES_RUNTIME_IMAGE_FULL: missing") for line in lines)
    assert any(line.startswith("ENSEMBLES_RESYNC_SECONDS: ") for line in lines)


def test_every_setting_has_a_description():
    assert all(field.description for field in Settings.model_fields.values())
    assert env_var_name("log_level") == "ENSEMBLES_LOG_LEVEL"
