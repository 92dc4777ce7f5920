"""The memory limit of a process, as containers and systemd set it."""

import resource

import pytest

from transport.system import memory
from transport.system.memory import MemoryUse, memory_limit

UNIT = "system.slice/quorate.service"


@pytest.mark.parametrize(
    ("groups", "files", "limit"),
    [
        pytest.param("0::/", {"memory.max": "1024"}, 1024, id="container"),
        pytest.param("0::/", {"memory.max": "max"}, None, id="container without a limit"),
        pytest.param(f"0::/{UNIT}", {f"{UNIT}/memory.max": "900", "system.slice/memory.max": "800"}, 800, id="slice"),
        pytest.param("3:cpu:/a\n2:memory:/docker/a", {"memory/memory.limit_in_bytes": "700"}, 700, id="version 1"),
        pytest.param("2:memory:/", {"memory/memory.limit_in_bytes": "9223372036854771712"}, None, id="unlimited 1"),
        pytest.param("0::/", {"memory.max": "max", "memory.high": "600"}, 600, id="MemoryHigh"),
        pytest.param("0::/", {"memory.max": "500", "memory.high": "600"}, 500, id="both"),
        pytest.param(
            "2:memory:/",
            {"memory/memory.limit_in_bytes": str(2**63), "memory/memory.stat": "hierarchical_memory_limit 512"},
            512,
            id="Fargate",
        ),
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


def version_1(limit, stat):
    return {"memory/memory.limit_in_bytes": limit, "memory/memory.stat": stat}


def version_2(limit, stat, group="."):
    return {f"{group}/memory.max": limit, f"{group}/memory.stat": stat}


@pytest.mark.parametrize(
    ("files", "use"),
    [
        pytest.param(
            version_2(900, "anon 100\nfile 700\nactive_file 700\nslab_reclaimable 99"), (100, 900), id="cache"
        ),
        pytest.param(version_1(900, "total_rss 100\ntotal_cache 800"), (100, 900), id="cache 1"),
        pytest.param(version_2(900, "anon 100\nfile 700\nshmem 600"), (700, 900), id="tmpfs"),
        pytest.param(version_1(900, "rss 1\nshmem 2\ntotal_rss 100\ntotal_shmem 600"), (700, 900), id="children 1"),
        pytest.param(version_1(2**63, "total_rss 100\nhierarchical_memory_limit 800"), (100, 800), id="unseen above"),
        pytest.param(version_2(900, "anon 800") | version_2(500, "anon 100", UNIT), (800, 900), id="full above"),
        pytest.param(version_2(9000, "anon 8000") | version_2(500, "anon 100", UNIT), (100, 500), id="busy above"),
        pytest.param({"memory.max": 900}, (42, 900), id="only a limit"),
        pytest.param(version_2("max", "anon 1") | version_1(2**63, "total_rss 1"), None, id="no limit"),
    ],
)
def test_the_use_is_what_the_tightest_cgroup_cannot_drop(tmp_path, monkeypatch, files, use):
    monkeypatch.setattr(memory, "resident_bytes", lambda: 42)
    tree = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    for name, text in (tree | {"proc/self/cgroup": f"2:memory:/docker/a\n0::/{UNIT}"}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")

    assert memory.memory_use(tmp_path) == (use and MemoryUse(*use))


@pytest.mark.parametrize(
    ("container", "use"),
    [
        ("max", MemoryUse(7 << 20, 8 << 20, True)),
        (9 << 20, MemoryUse(7 << 20, 8 << 20, True)),
        (900, MemoryUse(1, 900)),
    ],
)
def test_the_machine_is_the_limit_unless_a_cgroup_has_a_lower_one(tmp_path, monkeypatch, container, use):
    monkeypatch.setattr(resource, "getrlimit", lambda _: (resource.RLIM_INFINITY,) * 2)
    tree = {f"sys/fs/cgroup/{name}": text for name, text in version_2(container, "anon 1").items()}
    meminfo = "MemTotal:    8192 kB\nMemFree:      512 kB\nMemAvailable:    1024 kB"
    for name, text in (tree | {"proc/self/cgroup": "0::/", "proc/meminfo": meminfo}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")

    assert (memory.memory_use(tmp_path), memory_limit(tmp_path)) == (use, use.limit)


@pytest.mark.parametrize(
    ("host_mib", "mounts", "used_mib"),
    [(8, "", 4), (64, "", 7), (8, "9 8 0:4 /proc/meminfo /proc/meminfo rw - fuse.lxcfs lxcfs rw", 7)],
    ids=["host", "smaller than the host", "LXC"],
)
def test_the_cache_of_zfs_is_available_unless_it_belongs_to_a_host(tmp_path, host_mib, mounts, used_mib):
    rows = {"c_min": 1, "size": 4, "data_size": 2, "memory_all_bytes": host_mib}
    tree = {
        "proc/meminfo": "MemTotal:    8192 kB\nMemAvailable:    1024 kB",
        "proc/spl/kstat/zfs/arcstats": "\n".join(f"{name:31} 4    {mib << 20}" for name, mib in rows.items()),
        "proc/self/mountinfo": mounts,
    }
    for name, text in tree.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")

    assert memory.memory_use(tmp_path).used == used_mib << 20


def test_the_parts_of_a_server_share_a_reading_but_none_gets_it_twice():
    meter = memory.MemoryMeter()
    first = meter.read()
    assert meter.newer_than(None) is first
    assert meter.newer_than(first) is not first
