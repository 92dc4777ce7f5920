"""Values that an export must not change, and the tools that read one."""

import shutil
import sqlite3
import subprocess
from contextlib import closing

import pytest

AWKWARD = [
    *(b"", b"plain", b"\xff\0\xfe", b"a\0b\r\n", b"null", b"true", b'"text"', b"007", b"NaN", b"1e999", b"-0"),
    *(b"9007199254740993", b"-18446744073709551617", b"1000000000000000", b"9" * 400, b"9" * 5_000),
    *(b"1.0", b"-0.0", b"1e17", b"1e+17", b"1e300", b"5e-324", b"0.1", b"1.10", b"0.12345678901234567890123"),
    *(b'{"id":9223372036854775807,"price":[2.0,2,2.5]}', b'{"b":1,"a":2}', b'{"a": 1}\n', b'{"a":1,"a":2}'),
    *(b'{"$number":"1"}', b'"\\u00e9"', b'"\\ud800"', b'{"a":"\xff"}', '"é😀\u2028\x85\x7f\ufeff"'.encode()),
    *(b'{"a":' * 140 + b"1" + b"}" * 140, b"[" * 20_000 + b"]" * 20_000),
]


def jq(data, *arguments):
    if shutil.which("jq") is None:
        pytest.skip("it needs jq")
    return subprocess.run(["jq", *arguments], input=data, capture_output=True, check=True).stdout


def sql(path, query):
    with closing(sqlite3.connect(path)) as database:
        return database.execute(query).fetchall()
