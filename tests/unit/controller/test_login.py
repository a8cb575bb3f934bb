import kopf
import pytest

from ensemble_operator.controller.kube.watch import login


@pytest.mark.parametrize(
    ("host", "server"),
    [("10.96.0.1", "https://10.96.0.1:6443"), ("fd00::1", "https://[fd00::1]:6443"), ("", "https://by.name")],
)
def test_in_a_cluster_no_name_has_to_be_looked_up(host, server, monkeypatch):
    mounted = kopf.ConnectionInfo(server="https://by.name", token="t")
    monkeypatch.setattr(kopf, "login_with_service_account", lambda **_: mounted)
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", host)
    monkeypatch.setenv("KUBERNETES_SERVICE_PORT", "6443")
    found = login()
    assert (found.server, found.token) == (server, "t")
