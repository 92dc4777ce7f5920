"""A real Chromium without a window, and the status page in it, as a person sees it and types at it.

What lives here: looking and typing.  What does not: what should be seen (the tests).
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from io import BytesIO
from pathlib import Path
from typing import Any, Final

from PIL import Image
from selenium import webdriver
from selenium.webdriver.chrome.service import Service
from selenium.webdriver.common.action_chains import ActionChains
from selenium.webdriver.remote.command import Command

from tests.page.needs import missing
from tests.support.server import Server
from tests.support.waiting import wait_until

WIDE: Final = (1280, 1000)
NARROW: Final = (360, 900)
COLOURS: Final = 200

SITE: Final = "kv.example.org"
"""A name that means this machine, in this browser alone."""

ARGUMENTS: Final = (
    f"--host-resolver-rules=MAP {SITE} 127.0.0.1",
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
)

_SEEN: Final = """
    const shown = (element) => element.offsetParent !== null;
    const text = (element) => shown(element) ? element.innerText.trim() : "";
    const rows = (id) => [...document.getElementById(id).tBodies[0].rows].map((row) => [...row.cells].map(text));
    const answer = (id) => {
        const card = document.getElementById(id);
        return [card.dataset.level, text(card.querySelector("strong")), text(card.querySelector("p"))];
    };
    return {
        bucket: answer("bucket"),
        memory: answer("memory"),
        jobs: answer("jobs"),
        state: document.body.dataset.state,
        level: document.getElementById("notice").dataset.level,
        title: text(document.getElementById("verdict-title")),
        verdict: text(document.getElementById("verdict-text")),
        warnings: [...document.querySelectorAll("#warnings li")].map(text),
        further: text(document.getElementById("further")),
        paused: text(document.getElementById("paused")),
        checks: text(document.getElementById("checks-title")),
        since: text(document.getElementById("since")),
        servers: rows("servers-table"),
        sizes: rows("sizes-table"),
        sizes_said: text(document.getElementById("sizes-said")),
        methods: rows("methods-table"),
        methods_said: text(document.getElementById("methods-said")),
        actors: rows("actors-table"),
        keys: rows("keys-table"),
        names: rows("names-table"),
        queues: rows("queues-table"),
        fields: rows("fields-table"),
        rows: rows("rows-table"),
        row: text(document.getElementById("row-text")),
        trail: document.getElementById("trail").textContent,
        data_said: text(document.getElementById("data-said")),
        events: [...document.getElementById("events-list").children].map(text),
        chosen: text(document.getElementById("value-key")),
        about: text(document.getElementById("value-about")),
        value: text(document.getElementById("value-text")),
        focus: document.activeElement.id || text(document.activeElement),
    };
"""

_BUTTON: Final = """
    const usable = [...document.querySelectorAll("button:enabled")].filter((button) => button.checkVisibility());
    const button = usable.find((one) => one.textContent === arguments[0]);
    button?.scrollIntoView({ block: "center" });
    return button;
"""


class Browser:
    """One Chromium with a profile of its own in `folder`."""

    def __init__(self, folder: Path) -> None:
        assert not missing(), missing()
        options = webdriver.ChromeOptions()
        options.binary_location = shutil.which("chromium") or ""
        for argument in (*ARGUMENTS, f"--user-data-dir={folder}"):
            options.add_argument(argument)
        if os.geteuid() == 0:
            options.add_argument("--no-sandbox")
        options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
        self._driver = webdriver.Chrome(options=options, service=Service(shutil.which("chromedriver")))

    def close(self) -> None:
        """End it."""
        self._driver.quit()

    # --- the page ---

    def open(self, server: Server, *, size: tuple[int, int] = WIDE, dark: bool = False) -> None:
        """The page of a server, in a window of this size on a system with light or dark colours."""
        self.resize(size)
        self.prefer(dark=dark)
        self._driver.get(f"http://{server.http}/")
        self.log()

    def visit(self, url: str) -> None:
        """A page of another site."""
        self._driver.get(url)

    def reload(self) -> None:
        """Load the page again."""
        self._driver.refresh()

    def resize(self, size: tuple[int, int]) -> None:
        """The window is this wide and high."""
        width, height = size
        metrics = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": False}
        self._driver.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", metrics)

    def prefer(self, *, dark: bool) -> None:
        """The system has light or dark colours."""
        scheme = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
        self._driver.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": [scheme]})

    def run(self, script: str) -> Any:
        """What a script in the page returns."""
        return self._driver.execute_script(script)

    def forget(self) -> None:
        """What earlier tests left in the browser is gone."""
        self.run("localStorage.clear(); sessionStorage.clear();")

    # --- a person ---

    def press(self, *keys: str) -> None:
        """Type at whatever has the focus."""
        for key in keys:
            ActionChains(self._driver).send_keys(key).perform()

    def click(self, text: str) -> None:
        """Click on the first button that can be seen and used, and has this text."""
        button = self._driver.execute_script(_BUTTON, text)
        assert button is not None, f"no button {text!r}: {self.seen()}"
        button.click()

    def reveal(self) -> None:
        """Ask for keys and values, without moving the focus or scrolling."""
        self.run("document.querySelector('#keys-panel .reveal').click()")

    def seen(self) -> dict[str, Any]:
        """What is on the page now."""
        found: dict[str, Any] = self.run(_SEEN)
        return found

    def wait(self, what: str, look: Callable[[dict[str, Any]], object]) -> dict[str, Any]:
        """Wait until what is seen on the page is so, and return that; it is in the report when it does not come."""
        last: dict[str, Any] = {}

        def holds() -> bool:
            last.clear()
            last.update(self.seen())
            return bool(look(last))

        try:
            wait_until(f"the page shows {what}", holds)
        except AssertionError as error:
            raise AssertionError(f"{error}; on the page: {last}; in its log: {self.log()}") from None
        return last

    # --- what it says of the page ---

    def log(self) -> list[str]:
        """What the browser has complained about since the last look."""
        return [str(entry["message"]) for entry in self._driver.execute(Command.GET_LOG, {"type": "browser"})["value"]]

    def problems(self) -> list[str]:
        """The complaints that the page has caused: broken policy, errors of scripts; not that a server was away."""
        return [line for line in self.log() if "Failed to load resource" not in line]

    def save(self, path: Path) -> None:
        """A picture of the whole page, in few colours: it has few, and is looked at by way of the net."""
        height = int(self.run("return document.documentElement.scrollHeight"))
        width = int(self.run("return innerWidth"))
        self.resize((width, height))
        picture = Image.open(BytesIO(self._driver.get_screenshot_as_png()))
        picture.convert("RGB").quantize(COLOURS, dither=Image.Dither.NONE).save(path, optimize=True)

    def save_part(self, element_id: str, path: Path) -> None:
        """A picture of one element."""
        element = self.run(
            f"const one = document.getElementById({element_id!r}); one.scrollIntoView(false); return one"
        )
        picture = Image.open(BytesIO(element.screenshot_as_png))
        picture.convert("RGB").quantize(COLOURS, dither=Image.Dither.NONE).save(path, optimize=True)
