"""The memory limit of a process, as containers and systemd set it."""

import resource

import pytest

from transport.system.memory import memory_limit

UNIT = "system.slice/quorate.service"


@pytest.mark.parametrize(
    ("groups", "files", "limit"),
    [
        pytest.param("0::/", {"memory.max": "1024"}, 1024, id="container"),
        pytest.param("0::/", {"memory.max": "max"}, None, id="container without a limit"),
        pytest.param(f"0::/{UNIT}", {f"{UNIT}/memory.max": "900", "system.slice/memory.max": "800"}, 800, id="slice"),
        pytest.param("3:cpu:/a\n2:memory:/docker/a", {"memory/memory.limit_in_bytes": "700"}, 700, id="version 1"),
        pytest.param("2:memory:/", {"memory/memory.limit_in_bytes": "9223372036854771712"}, None, id="unlimited 1"),
        pytest.param(None, {}, None, id="no cgroups"),
    ],
)
def test_the_lowest_limit_of_the_cgroups_counts(tmp_path, monkeypatch, groups, files, limit):
    """Each file ends with a newline, as the kernel's do."""
    monkeypatch.setattr(resource, "getrlimit", lambda _: (resource.RLIM_INFINITY,) * 2)
    tree = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    for name, text in (tree | {"proc/self/cgroup": groups} if groups else tree).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text + "\n")

    assert memory_limit(tmp_path) == limit
