"""End-to-end tests for the dashboard, `gossamer watch` and Prometheus metrics."""

import contextlib
import fcntl
import json
import os
import pty
import re
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from pathlib import Path

import browser
import pytest

ROOT = Path(__file__).resolve().parents[4]
GOSSAMER = os.environ["COMMAND_UNDER_TEST"]
TIMEOUT = 60 * int(os.environ.get("TEST_TIMEOUT_SCALE", 1))
RING = ROOT / "examples" / "digits" / "d-psgd.yaml"


def until(condition, description):
    end = time.monotonic() + TIMEOUT
    while not (value := condition()):
        assert time.monotonic() < end, f"after {TIMEOUT} s still waiting for {description}"
        time.sleep(0.05)
    return value


class Run:
    """Runs `gossamer run` in the background, passing each of `settings` with --set."""

    def __init__(self, *settings, file=RING, steps=100_000, environment=None):
        self.directory = tempfile.TemporaryDirectory(prefix="gossamer-page-")
        self.out = Path(self.directory.name) / "out"
        self.lines = Path(self.directory.name) / "lines"
        settings = (
            "trainer.min_step_time=20ms",
            f"trainer.steps={steps}",
            "timeouts.stall=2s",
            "timeouts.heartbeat=60s",
            *settings,
        )
        args = [arg for setting in settings for arg in ("--set", setting)]
        with self.lines.open("w") as lines:
            self.process = subprocess.Popen(
                [GOSSAMER, "run", file, "--out", self.out, *args],
                stdin=subprocess.DEVNULL,
                stdout=lines,
                stderr=lines,
                env={**os.environ, "GOSSAMER_LOG": "info", **(environment or {})},
            )

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.process.send_signal(signal.SIGTERM)
        self.process.wait()
        self.directory.cleanup()

    def output(self):
        return self.lines.read_text()

    def dashboard(self):
        """Waits for the dashboard and returns the contents of watch.json."""

        def read():
            assert self.process.poll() is None, self.output()
            with contextlib.suppress(OSError, ValueError):
                return json.loads((self.out / "watch.json").read_text())

        return until(read, "the page")

    def address(self):
        return self.dashboard()["address"]

    def url(self, path="/"):
        return f"http://{self.address()}{path}?token={self.dashboard()['token']}"

    def get(self, path):
        with urllib.request.urlopen(self.url(path), timeout=TIMEOUT) as response:
            return response.read().decode()

    def state(self):
        return json.loads(self.get("/state"))

    def wait_for_training(self):
        """Waits until every peer has taken a few steps."""
        until(lambda: all(peer["step"] > 5 for peer in self.state()["now"]["peers"]), "the first steps")

    def pid(self, peer):
        children = Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children").read_text().split()
        return next(
            int(child)
            for child in children
            if f"\0--rank\0{peer}\0" in Path(f"/proc/{child}/cmdline").read_text()
        )

    @contextlib.contextmanager
    def paused(self, peer):
        pid = self.pid(peer)
        os.kill(pid, signal.SIGSTOP)
        try:
            yield
        finally:
            os.kill(pid, signal.SIGCONT)


@contextlib.contextmanager
def watched(*settings, steps=100_000, **viewport):
    """Yields a run and a tab with its page. The browser starts first, because that can outlast a run."""
    if not browser.find():
        pytest.skip("chromium-headless-shell is not installed")
    with browser.Browser(**viewport) as tab, Run(*settings, steps=steps) as run:
        tab.open(run.url())
        yield run, tab


def expect_page(tab, expression, description):
    assert tab.until(expression, TIMEOUT), f"{description}; page text: {tab.value('document.body.innerText')}"


STATE = "document.getElementById('state').textContent"
BANNER = "document.getElementById('banner').textContent"


@pytest.mark.long
def test_screenshot_for_documentation(tmp_path):
    if not browser.find():
        pytest.skip("chromium-headless-shell is not installed")
    picture = tmp_path / "dashboard.webp"
    with Run("trainer.min_step_time=300ms") as run:
        command = [sys.executable, browser.__file__, run.url(), picture, "--size=1200x774"]
        assert not subprocess.check_output(command), "the page raised an exception"
    assert picture.read_bytes()[8:12] == b"WEBP"
    assert picture.stat().st_size > 5000, "the page is blank"


@pytest.mark.full
def test_page_follows_run_to_completion():
    with watched(steps=600) as (run, tab):
        expect_page(tab, f"{STATE} === 'training'", "training state")
        expect_page(tab, "document.querySelectorAll('#peers tbody tr').length === 8", "a row for each peer")
        expect_page(tab, "document.querySelectorAll('#lines path').length === 8", "the edges of a ring")
        expect_page(
            tab, "document.querySelectorAll('#charts .plot path[data-name]').length > 3", "the curves"
        )
        tab.value("document.querySelector('.n').dispatchEvent(new PointerEvent('pointerenter'))")
        expect_page(
            tab,
            "/^Peer 0 .*, step .* Connected to peers 1, "
            "7\\.$/.test(document.getElementById('selection').textContent)",
            "its neighbours",
        )
        with run.paused(4):
            expect_page(
                tab,
                f"/^Step [0-9]+: peers 3 and 5 are waiting for peer 4 /.test({BANNER})",
                "which peer is paused",
            )
            expect_page(
                tab,
                "document.querySelector('.n.cause text')?.textContent === '4'",
                "that peer in the drawing",
            )
        expect_page(
            tab,
            f"{STATE} === 'training' && document.getElementById('banner').hidden",
            "recovery from the stall",
        )
        expect_page(tab, f"{STATE} === 'finished'", "the end")
        run.process.wait()
        accuracy = json.loads((run.out / "summary.json").read_text())["mean_model"]["accuracy"]
        assert f"{100 * accuracy:.2f} %" in tab.value(BANNER), tab.value(BANNER)
        assert f"{run.out}/report.html" in tab.value(BANNER), tab.value(BANNER)
        assert not tab.errors, tab.errors


def test_page_shows_failure():
    with watched() as (run, tab):
        run.wait_for_training()
        os.kill(run.pid(3), signal.SIGKILL)
        expect_page(
            tab, f"{STATE} === 'stopped early' && /peer 3 /.test({BANNER})", "the peer that was killed"
        )


@pytest.mark.long
def test_page_reconnects_to_new_aggregator():
    with watched("membership.mode=elastic", "membership.restarts=1", width=390, height=844) as (run, tab):
        expect_page(tab, f"{STATE} === 'training'", "training state")
        assert tab.value("document.documentElement.scrollWidth") <= 390, "the page overflows a phone screen"
        run.wait_for_training()
        os.kill(run.pid(0), signal.SIGKILL)
        expect_page(tab, f"{STATE} === 'no connection'", "the loss of the aggregator")
        expect_page(
            tab,
            f"{STATE} === 'training' && /peer 0 /.test(document.getElementById('log').textContent)",
            "the next aggregator",
        )
        expect_page(tab, "document.querySelectorAll('#peers .dot.busy').length === 8", "the rejoin of peer 0")


@pytest.mark.full
def test_stall_is_logged_once():
    with Run() as run:
        run.wait_for_training()
        with run.paused(4):
            until(lambda: "for peer 4 " in run.output(), "the stall warning")
            until(lambda: run.state()["now"]["peers"][4]["heard_s"] > 6, "further stall checks")
        until(lambda: " continued after " in run.output(), "the end of the stall")
        stalls = [line for line in run.output().splitlines() if "waiting for peer 4 " in line]
        assert len(stalls) == 1 and re.search(
            r"step \d+: peers 3 and 5 are waiting for peer 4 \(.+\), last seen \d s ago(;|$)", stalls[0]
        ), stalls


@pytest.mark.full
def test_other_peer_reports_stalled_aggregator():
    with Run() as run:
        run.wait_for_training()
        with run.paused(0):
            until(
                lambda: re.search(
                    r"\[peer 1\] warning step \d+: peers 1 and 7 are waiting for peer 0 ", run.output()
                ),
                "the stall warning",
            )


@pytest.mark.full
def test_watch_command_shows_progress():
    with Run(steps=400) as run:
        run.wait_for_training()
        primary, secondary = pty.openpty()
        watching = subprocess.Popen([GOSSAMER, "watch", run.out], stdout=secondary, stderr=secondary)
        os.close(secondary)
        piped = subprocess.run(
            [GOSSAMER, "watch", run.address()], capture_output=True, text=True, timeout=TIMEOUT
        )
        seen = b""
        with contextlib.suppress(OSError):  # the terminal is closed
            while chunk := os.read(primary, 65536):
                seen += chunk
        os.close(primary)
        assert watching.wait() == 0 and piped.returncode == 0, (seen, piped)
        for expected in ("http://127.0.0.1:", "training", "step time", "the run finished after"):
            assert expected in seen.decode(), (expected, seen)
        assert re.search(r"^ *\d+ %  training  step \d+/400  loss ", piped.stdout, re.M), piped.stdout
        assert "\x1b" not in piped.stdout and f"report: {run.out}/report.html" in piped.stdout, piped.stdout
        run.process.wait()
        later = subprocess.run([GOSSAMER, "watch", run.out], capture_output=True, text=True, timeout=TIMEOUT)
        assert (
            later.returncode == 0
            and later.stdout == piped.stdout[piped.stdout.rindex("the run finished after") :]
        ), later


def test_watch_command_reports_missing_run():
    with tempfile.TemporaryDirectory() as directory:
        os.mkdir(f"{directory}/killed")
        Path(directory, "killed", "watch.json").write_text(
            json.dumps({"host": socket.gethostname(), "address": "127.0.0.1:1"})
        )
        for target, expected in (
            (directory, "no active run with a dashboard found in"),
            (f"{directory}/x", "does not exist; specify an output directory"),
            ("127.0.0.1:1", "no run found: cannot connect to 127.0.0.1:1"),
            (f"{directory}/killed", "terminated unexpectedly"),
        ):
            result = subprocess.run(
                [GOSSAMER, "watch", target], capture_output=True, text=True, timeout=TIMEOUT
            )
            assert result.returncode != 0 and expected in result.stderr, result
        # The dashboard is on another host. Only the lock shows whether the run is alive.
        Path(directory, "killed", "watch.json").write_text(
            json.dumps({"host": "n9", "address": "127.0.0.1:1"})
        )
        for status, expected in ((5, "terminated unexpectedly"), (7, "only listens on localhost of n9")):
            result = subprocess.run(
                [GOSSAMER, "watch", f"{directory}/killed"], capture_output=True, text=True, timeout=TIMEOUT
            )
            assert result.returncode == status and expected in result.stderr, result
            lock = Path(directory, "killed", ".lock").open("w")
            fcntl.lockf(lock, fcntl.LOCK_EX)


@pytest.mark.quick
def test_prometheus_parses_metrics():
    from prometheus_client.parser import text_string_to_metric_families

    with Run() as run:
        run.wait_for_training()
        families = {family.name: family for family in text_string_to_metric_families(run.get("/metrics"))}
        for name, kind, samples in (
            ("gossamer_run_info", "gauge", 1),
            ("gossamer_loss", "gauge", 1),
            ("gossamer_peer_up", "gauge", 8),
            ("gossamer_peer_steps", "counter", 8),
            ("gossamer_peer_sent_bytes", "counter", 8),
        ):
            assert families[name].type == kind and len(families[name].samples) == samples, families[name]
        for family in families.values():
            assert re.fullmatch("gossamer_[a-z_]+", family.name) and family.documentation.endswith("."), (
                family
            )
            assert family.type != "counter" or all(
                sample.name.endswith("_total") for sample in family.samples
            ), family
        assert all(sample.value == 1 for sample in families["gossamer_peer_up"].samples)


def follow(target, **variables):
    """Returns the URL that `gossamer watch` prints, once it has shown progress."""
    command = [GOSSAMER, "watch", target]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=os.environ | variables) as watcher:
        url = watcher.stdout.readline().strip()
        shows_progress = any("step" in line for line in watcher.stdout)
        watcher.terminate()
    assert shows_progress
    return url


@pytest.mark.quick
@pytest.mark.parametrize("host", [None, "0.0.0.0"])
def test_access_requires_token(host, tmp_path):
    right, wrong = keys = [f"{tmp_path}/{name}" for name in ("right", "wrong")]
    for i, key in enumerate(keys):
        Path(key).write_text(f"{i}" * 64)
        os.chmod(key, 0o600)
    with socket.create_server(("127.0.0.1", 0)) as free:
        settings = [f"report.watch={host}:{free.getsockname()[1]}"] if host else []
    with Run(*settings, environment={"GOSSAMER_KEY_FILE": right}) as run:
        for path in ("/", "/state", "/metrics", "/events", "/nothing", "/?token=", "/?token=" + "0" * 32):
            with pytest.raises(urllib.error.HTTPError) as refusal:
                urllib.request.urlopen(f"http://{run.address()}{path}", timeout=TIMEOUT)
            assert refusal.value.code == 401 and "token" in refusal.value.read().decode(), path
        assert (run.out / "watch.json").stat().st_mode & 0o777 == 0o600
        until(lambda: f"watch this run at {run.url()}" in run.output(), "the line with the address")

        # The run's token needs no key. The user's opens all of their runs, so the log must not show it.
        for target in run.out, run.url():
            assert follow(target, GOSSAMER_KEY_FILE=wrong) == run.url()
        url = follow(run.address(), GOSSAMER_KEY_FILE=right)
        assert urllib.request.urlopen(url, timeout=TIMEOUT).status == 200
        assert url.partition("?token=")[2] not in run.output()
        result = subprocess.run(
            [GOSSAMER, "watch", run.address()],
            capture_output=True,
            text=True,
            env=os.environ | {"GOSSAMER_KEY_FILE": wrong},
            timeout=TIMEOUT,
        )
        assert result.returncode == 9 and "rejected the access token" in result.stderr, result


@pytest.mark.full
def test_dashboard_is_optional():
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        with Run(f"report.watch={port}", steps=20) as run:
            assert run.process.wait(TIMEOUT) == 0, run.output()
            assert f"port {port} is in use" in run.output(), run.output()
    with Run("report.watch=off", steps=150) as run:
        assert run.process.wait(TIMEOUT) == 0 and "watch" not in run.output(), run.output()
    with Run("trainer.min_step_time=0ms", steps=20) as run:
        assert run.process.wait(TIMEOUT) == 0, run.output()
        seconds = json.loads((run.out / "summary.json").read_text())["wall_s"]
        assert "watch" not in run.output() or seconds >= 2, f"a short run has logged the URL: {run.output()}"
        assert not (run.out / "watch.json").exists()
