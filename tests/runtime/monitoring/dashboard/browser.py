"""Drives headless Chromium through the DevTools protocol over a pipe.

    browser.py URL FILE [--size 1400x1000] [--dark] [--wait SECONDS] [--full]

saves a screenshot of a page. FILE ends in .png or .webp.
"""

import argparse
import base64
import json
import os
import shutil
import subprocess
import tempfile
import time


def find():
    """Returns the path of a Chromium executable, or None."""
    return next(
        filter(None, map(shutil.which, ("chromium-headless-shell", "chromium", "google-chrome"))), None
    )


class Browser:
    """One browser tab with a viewport of `width` x `height` pixels."""

    def __init__(self, width=1400, height=1000, dark=False):
        self._profile = tempfile.TemporaryDirectory(prefix="gossamer-browser-", ignore_cleanup_errors=True)
        to_read, self._to = os.pipe()
        self._from, to_write = os.pipe()

        def pipes():  # the browser reads from descriptor 3 and writes to 4
            reader, writer = os.dup(to_read), os.dup(to_write)
            os.dup2(reader, 3)
            os.dup2(writer, 4)

        # close_fds would close 3 and 4, too
        self._process = subprocess.Popen(
            [
                find(),
                "--headless=new",
                "--no-sandbox",
                "--disable-gpu",
                "--disable-dev-shm-usage",
                "--disable-background-networking",
                "--hide-scrollbars",
                "--remote-debugging-pipe",
                f"--user-data-dir={self._profile.name}",
                "about:blank",
            ],
            preexec_fn=pipes,
            close_fds=False,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        os.close(to_read)
        os.close(to_write)
        self._last_id, self._buffer, self._session = 0, b"", None
        self.errors = []  # uncaught JavaScript exceptions
        target = next(
            each for each in self.call("Target.getTargets")["targetInfos"] if each["type"] == "page"
        )
        self._session = self.call("Target.attachToTarget", targetId=target["targetId"], flatten=True)[
            "sessionId"
        ]
        self.call("Runtime.enable")
        self.call(
            "Emulation.setDeviceMetricsOverride",
            width=width,
            height=height,
            deviceScaleFactor=1,
            mobile=False,
        )
        self.call(
            "Emulation.setEmulatedMedia",
            features=[{"name": "prefers-color-scheme", "value": "dark" if dark else "light"}],
        )

    def open(self, url):
        self.call("Page.navigate", url=url)
        self.until("location.href !== 'about:blank' && document.readyState === 'complete'")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._process.kill()
        self._process.wait()
        os.close(self._to)
        os.close(self._from)
        self._profile.cleanup()

    def call(self, method, **parameters):
        self._last_id += 1
        message = {"id": self._last_id, "method": method, "params": parameters}
        if self._session:
            message["sessionId"] = self._session
        os.write(self._to, json.dumps(message).encode() + b"\0")
        while True:
            while b"\0" not in self._buffer:
                chunk = os.read(self._from, 1 << 20)
                if not chunk:
                    raise RuntimeError("the browser exited")
                self._buffer += chunk
            text, _, self._buffer = self._buffer.partition(b"\0")
            reply = json.loads(text)
            if reply.get("method") == "Runtime.exceptionThrown":
                self.errors.append(reply["params"]["exceptionDetails"])
            if reply.get("id") == self._last_id:
                if "error" in reply:
                    raise RuntimeError(f"{method}: {reply['error']['message']}")
                return reply["result"]

    def value(self, expression):
        """Evaluates a JavaScript expression in the page."""
        reply = self.call("Runtime.evaluate", expression=expression, returnByValue=True)
        if "exceptionDetails" in reply:
            raise RuntimeError(reply["exceptionDetails"].get("exception", {}).get("description"))
        return reply["result"].get("value")

    def until(self, expression, timeout=60):
        """Waits until the expression is true; returns False on timeout."""
        end = time.monotonic() + timeout
        while not self.value(expression):
            if time.monotonic() > end:
                return False
            time.sleep(0.05)
        return True

    def screenshot(self, path, full=False):
        extension = os.path.splitext(path)[1].removeprefix(".")
        data = self.call("Page.captureScreenshot", format=extension, captureBeyondViewport=full)["data"]
        with open(path, "wb") as file:
            file.write(base64.b64decode(data))


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("url")
    parser.add_argument("file")
    parser.add_argument("--size", default="1400x1000")
    parser.add_argument("--dark", action="store_true")
    parser.add_argument("--wait", type=float, default=2)
    parser.add_argument("--full", action="store_true", help="capture the whole page instead of the viewport")
    arguments = parser.parse_args()
    width, height = map(int, arguments.size.split("x"))
    with Browser(width, height, arguments.dark) as browser:
        browser.open(arguments.url)
        time.sleep(arguments.wait)
        if arguments.full:
            height = browser.value("document.documentElement.scrollHeight")
            browser.call(
                "Emulation.setDeviceMetricsOverride",
                width=width,
                height=height,
                deviceScaleFactor=1,
                mobile=False,
            )
            time.sleep(0.3)
        browser.screenshot(arguments.file)
        for error in browser.errors:
            print(error)


if __name__ == "__main__":
    main()
