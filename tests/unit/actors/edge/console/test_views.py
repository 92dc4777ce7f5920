"""The answers as text for people."""

from actors.edge.console.views import _releases


def test_releases_are_listed_by_their_numbers():
    versions = {"s0": "0.10.0", "s1": None, "s2": "0.9.0", "s3": "0.10.0"}
    servers = [{"name": name, "version": version} for name, version in versions.items()]

    assert dict(_releases(servers, None))["releases"] == "0.9.0: s2; 0.10.0: s0, s3; no answer: s1"
