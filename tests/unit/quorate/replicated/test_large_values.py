"""A value that is too large is refused with the name of its field, and with the reason why bytes seem to grow."""

import pytest

from quorate import Queue, Replicated, Table, TooLarge, command

ROOM = (1_152 << 10) - 3  # The quotes around the base64 take the place of three bytes.


class Desk(Replicated, name="desk"):
    files: Table[str, bytes]
    logo: bytes = b""
    scans: Queue[bytes]

    @command
    def store(self, way: str, data: bytes) -> None:
        if way == "row":
            self.files["hunter2"] = data
        elif way == "field":
            self.logo = data
        else:
            self.scans.append(data, delay_s=60 if way == "delayed" else 0)


@pytest.mark.parametrize(
    ("way", "field"), [("row", "files"), ("field", "logo"), ("job", "scans"), ("delayed", "scans")]
)
def test_bytes_fit_up_to_the_limit_that_the_error_gives(way, field):
    desk = Desk.in_memory()
    desk.store(way, bytes(ROOM))
    with pytest.raises(TooLarge, match=rf"for desk\.{field} takes .* base64, .* 1\.125 MiB") as caught:
        desk.store(way, bytes(ROOM + 1))
    assert "hunter2" not in str(caught.value)
