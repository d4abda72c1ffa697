#!/usr/bin/env python3
"""What people and programs see of a run while it trains.

    watch_test.py GOSSAMER [--gtest_output=xml:FILE] [PART_OF_A_NAME...]
"""

import contextlib
import fcntl
import http.server
import json
import os
import pty
import re
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
import time
import urllib.error
import urllib.request
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
sys.path.insert(0, str(ROOT / 'tests' / 'python'))

import browser  # noqa: E402
import cases  # noqa: E402

GOSSAMER = os.path.abspath(sys.argv.pop(1))
TEST_TIMEOUT_SCALE = 60 * int(os.environ.get('TEST_TIMEOUT_SCALE', 1))
RING = ROOT / 'examples' / 'digits' / 'd-psgd.yaml'


def until(done, what):
    end = time.monotonic() + TEST_TIMEOUT_SCALE
    while not (value := done()):
        assert time.monotonic() < end, f'after {TEST_TIMEOUT_SCALE} s still waiting for {what}'
        time.sleep(.05)
    return value


class Run:
    """`gossamer run` in the background.  Sections of its run file are changed by `settings`."""

    def __init__(self, *settings, file=RING, steps=100_000, environment=None):
        self.folder = tempfile.TemporaryDirectory(prefix='gossamer-page-')
        self.out = Path(self.folder.name) / 'out'
        self.lines = Path(self.folder.name) / 'lines'
        settings = ('trainer.min_step_time=20ms', f'trainer.steps={steps}', 'timeouts.stall=2s', 'timeouts.heartbeat=60s', *settings)
        words = [word for setting in settings for word in ('--set', setting)]
        with self.lines.open('w') as lines:
            self.process = subprocess.Popen([GOSSAMER, 'run', file, '--out', self.out, *words], stdin=subprocess.DEVNULL, stdout=lines,
                                            stderr=lines, env={**os.environ, 'GOSSAMER_LOG': 'info', **(environment or {})})

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.process.send_signal(signal.SIGTERM)
        self.process.wait()
        self.folder.cleanup()

    def said(self):
        return self.lines.read_text()

    def address(self):
        """Where the page is."""
        def place():
            assert self.process.poll() is None, self.said()
            with contextlib.suppress(OSError, ValueError):
                return json.loads((self.out / 'watch.json').read_text())['address']
        return until(place, 'the page')

    def get(self, path, **headers):
        with urllib.request.urlopen(urllib.request.Request(f'http://{self.address()}{path}', headers=headers), timeout=TEST_TIMEOUT_SCALE) as answer:
            return answer.read().decode()

    def state(self):
        return json.loads(self.get('/state'))

    def trains(self):
        """Waits until all peers do."""
        until(lambda: all(peer['step'] > 5 for peer in self.state()['now']['peers']), 'the first steps')

    def pid(self, peer):
        children = Path(f'/proc/{self.process.pid}/task/{self.process.pid}/children').read_text().split()
        return next(int(child) for child in children if f'\0--rank\0{peer}\0' in Path(f'/proc/{child}/cmdline').read_text())

    @contextlib.contextmanager
    def paused(self, peer):
        pid = self.pid(peer)
        os.kill(pid, signal.SIGSTOP)
        try:
            yield
        finally:
            os.kill(pid, signal.SIGCONT)


def page(run, **options):
    if not browser.find():
        raise cases.Skip('no chromium-headless-shell (Debian has a package of this name)')
    return browser.Browser(f'http://{run.address()}/', **options)


def shows(tab, expression, what):
    assert tab.until(expression, TEST_TIMEOUT_SCALE), f'{what}; the page says: {tab.value("document.body.innerText")}'


STATE = "document.getElementById('state').textContent"
BANNER = "document.getElementById('banner').textContent"


def test_the_page_follows_a_run_to_its_end():
    with Run(steps=600) as run, page(run) as tab:
        shows(tab, f"{STATE} === 'training'", 'the run trains')
        shows(tab, "document.querySelectorAll('#peers tbody tr').length === 8", 'a row for each peer')
        shows(tab, "document.querySelectorAll('#lines path').length === 8", 'the edges of a ring')
        shows(tab, "document.querySelectorAll('#charts .plot path[data-name]').length > 3", 'the curves')
        tab.value("document.querySelector('.n').dispatchEvent(new PointerEvent('pointerenter'))")
        shows(tab, "/^Peer 0 on .* Talks to peers 1, 7\\.$/.test(document.getElementById('told').textContent)", 'its neighbours')
        with run.paused(4):
            shows(tab, f"/^Round [0-9]+: peers 3 and 5 wait for peer 4 /.test({BANNER})", 'which peer is paused')
            shows(tab, "document.querySelector('.n.cause text')?.textContent === '4'",
                  'that peer in the drawing')
        shows(tab, f"{STATE} === 'training' && document.getElementById('banner').hidden", 'the run goes on')
        shows(tab, f"{STATE} === 'ended'", 'the end')
        run.process.wait()
        accuracy = json.loads((run.out / 'summary.json').read_text())['mean_model']['accuracy']
        assert f'{100 * accuracy:.2f} %' in tab.value(BANNER), tab.value(BANNER)
        assert f'{run.out}/report.html' in tab.value(BANNER), tab.value(BANNER)
        assert not tab.errors, tab.errors


def test_the_page_says_why_a_run_has_failed():
    with Run() as run, page(run) as tab:
        run.trains()
        os.kill(run.pid(3), signal.SIGKILL)
        shows(tab, f"{STATE} === 'ended early' && /peer 3 /.test({BANNER})", 'the peer that was killed')


def test_the_page_finds_the_next_recorder():
    with Run('membership.mode=elastic', 'membership.restarts=1') as run, page(run, width=390, height=844) as tab:
        shows(tab, f"{STATE} === 'training'", 'the run trains')
        assert tab.value('document.documentElement.scrollWidth') <= 390, 'a phone would have to scroll sideways'
        run.trains()
        os.kill(run.pid(0), signal.SIGKILL)
        shows(tab, f"{STATE} === 'no connection'", 'the loss of the recorder')
        shows(tab, f"{STATE} === 'training' && /peer 0 /.test(document.getElementById('log').textContent)", 'the next recorder')
        shows(tab, "document.querySelectorAll('#peers .dot.busy').length === 8", 'the return of peer 0')


def test_a_stall_is_one_line_in_the_log():
    with Run() as run:
        run.trains()
        with run.paused(4):
            until(lambda: 'for peer 4 ' in run.said(), 'the line')
            time.sleep(3)
        until(lambda: ' goes on after ' in run.said(), 'the end of the stall')
        stalls = [line for line in run.said().splitlines() if 'for peer 4 ' in line]
        assert len(stalls) == 1 and re.search(r'round \d+: peers 3 and 5 wait for peer 4 \(.+\), last heard \d s ago(;|$)', stalls[0]), stalls


def test_a_paused_recorder_is_named_by_another_peer():
    with Run() as run:
        run.trains()
        with run.paused(0):
            until(lambda: re.search(r'\[peer 1\] warning round \d+: peers 1 and 7 wait for peer 0 ', run.said()), 'the line')


def test_a_terminal_shows_the_run():
    with Run(steps=400) as run:
        run.trains()
        ours, theirs = pty.openpty()
        watching = subprocess.Popen([GOSSAMER, 'watch', run.out], stdout=theirs, stderr=theirs)
        os.close(theirs)
        piped = subprocess.run([GOSSAMER, 'watch', run.address()], capture_output=True, text=True, timeout=TEST_TIMEOUT_SCALE)
        seen = b''
        with contextlib.suppress(OSError):  # the terminal is closed
            while piece := os.read(ours, 65536):
                seen += piece
        os.close(ours)
        assert watching.wait() == 0 and piped.returncode == 0, (seen, piped)
        for word in ('http://127.0.0.1:', 'training', 'step time', 'the run has ended after'):
            assert word in seen.decode(), (word, seen)
        assert re.search(r'^ *\d+ %  step \d+/400  loss ', piped.stdout, re.M), piped.stdout
        assert '\x1b' not in piped.stdout and f'report: {run.out}/report.html' in piped.stdout, piped.stdout
        run.process.wait()
        later = subprocess.run([GOSSAMER, 'watch', run.out], capture_output=True, text=True, timeout=TEST_TIMEOUT_SCALE)
        assert later.returncode == 0 and later.stdout == piped.stdout[piped.stdout.rindex('the run has ended after'):], later


def test_without_a_run_the_command_says_so():
    with tempfile.TemporaryDirectory() as folder:
        os.mkdir(f'{folder}/killed')
        Path(folder, 'killed', 'watch.json').write_text(json.dumps({'host': socket.gethostname(), 'address': '127.0.0.1:1'}))
        for target, words in ((folder, 'no active run with a dashboard found in'), (f'{folder}/x', 'does not exist; specify an output directory'),
                              ('127.0.0.1:1', 'no run found: 127.0.0.1:1 does not answer'), (f'{folder}/killed', 'terminated unexpectedly')):
            ended = subprocess.run([GOSSAMER, 'watch', target], capture_output=True, text=True, timeout=TEST_TIMEOUT_SCALE)
            assert ended.returncode != 0 and words in ended.stderr, ended
        # Its page is on another host, as far as the run lives.
        Path(folder, 'killed', 'watch.json').write_text(json.dumps({'host': 'n9', 'address': '127.0.0.1:1'}))
        for status, words in ((5, 'terminated unexpectedly'), (7, 'only listens on localhost of n9')):
            ended = subprocess.run([GOSSAMER, 'watch', f'{folder}/killed'], capture_output=True, text=True, timeout=TEST_TIMEOUT_SCALE)
            assert ended.returncode == status and words in ended.stderr, ended
            lock = Path(folder, 'killed', '.lock').open('w')
            fcntl.lockf(lock, fcntl.LOCK_EX)


def test_prometheus_reads_the_metrics():
    from prometheus_client.parser import text_string_to_metric_families
    with Run() as run:
        run.trains()
        families = {family.name: family for family in text_string_to_metric_families(run.get('/metrics'))}
        for name, kind, samples in (('gossamer_run_info', 'gauge', 1), ('gossamer_loss', 'gauge', 1), ('gossamer_peer_up', 'gauge', 8),
                                    ('gossamer_peer_steps', 'counter', 8), ('gossamer_peer_sent_bytes', 'counter', 8)):
            assert families[name].type == kind and len(families[name].samples) == samples, families[name]
        for family in families.values():
            assert re.fullmatch('gossamer_[a-z_]+', family.name) and family.documentation.endswith('.'), family
            assert family.type != 'counter' or all(sample.name.endswith('_total') for sample in family.samples), family
        assert all(sample.value == 1 for sample in families['gossamer_peer_up'].samples)


def test_others_see_the_page_only_with_the_key():
    with tempfile.TemporaryDirectory() as folder:
        keys = [f'{folder}/{name}' for name in ('ours', 'theirs')]
        for i, key in enumerate(keys):
            Path(key).write_text(f'{i}' * 64)
            os.chmod(key, 0o600)
        with socket.create_server(('127.0.0.1', 0)) as free:
            port = free.getsockname()[1]
        with Run(f'report.watch=0.0.0.0:{port}', environment={'GOSSAMER_KEY_FILE': keys[0]}) as run:
            for path in ('/', '/state', '/metrics', '/events', '/nothing', '/?token=', '/?token=' + '0' * 32):
                try:
                    raise AssertionError(f'{path}: {run.get(path)}')
                except urllib.error.HTTPError as refusal:
                    assert refusal.code == 401 and 'token' in refusal.read().decode(), path
            until(lambda: f'watch this run: gossamer watch {run.address()}' in run.said(), 'the line with the address')
            shown = [subprocess.run(['timeout', '3', GOSSAMER, 'watch', run.address()], capture_output=True, text=True,
                                    env={**os.environ, 'GOSSAMER_KEY_FILE': key}) for key in keys]
            assert 'step' in shown[0].stdout, shown[0]
            first = shown[0].stdout.splitlines()[0]
            assert urllib.request.urlopen(first, timeout=TEST_TIMEOUT_SCALE).status == 200 and '?token=' in first, first
            assert shown[1].returncode == 9 and 'rejected the access token' in shown[1].stderr, shown[1]


def test_a_page_gets_out_of_the_way():
    with socket.create_server(('127.0.0.1', 0)) as taken:
        port = taken.getsockname()[1]
        with Run(f'report.watch={port}', steps=20) as run:
            assert run.process.wait(TEST_TIMEOUT_SCALE) == 0, run.said()
            assert f'port {port} is taken' in run.said(), run.said()
    with Run('report.watch=off', steps=150) as run:
        assert run.process.wait(TEST_TIMEOUT_SCALE) == 0 and 'watch' not in run.said(), run.said()
    with Run('trainer.min_step_time=0ms', steps=20) as run:
        assert run.process.wait(TEST_TIMEOUT_SCALE) == 0 and 'watch' not in run.said(), 'a short run says nothing of its page: ' + run.said()
        assert not (run.out / 'watch.json').exists()


def test_kubeflow_hears_of_the_progress():
    told = []

    class Trainer(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            told.append((self.path, self.headers['Authorization'], json.loads(self.rfile.read(int(self.headers['Content-Length'])))))
            self.send_response(200)
            self.send_header('Content-Length', '0')
            self.end_headers()

        def log_message(self, *_):
            pass

    with tempfile.TemporaryDirectory() as folder:
        subprocess.run(['openssl', 'req', '-x509', '-newkey', 'rsa:2048', '-nodes', '-keyout', f'{folder}/key', '-out', f'{folder}/ca', '-days', '1',
                        '-subj', '/CN=localhost', '-addext', 'subjectAltName=DNS:localhost'], check=True, capture_output=True)
        Path(folder, 'token').write_text('secret\n')
        server = http.server.ThreadingHTTPServer(('127.0.0.1', 0), Trainer)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(f'{folder}/ca', f'{folder}/key')
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        variables = {'KUBEFLOW_TRAINER_SERVER_URL': f'https://localhost:{server.server_port}/apis/status',
                     'KUBEFLOW_TRAINER_SERVER_CA_CERT': f'{folder}/ca', 'KUBEFLOW_TRAINER_SERVER_TOKEN': f'{folder}/token'}
        with Run(steps=300, environment=variables) as run:
            assert run.process.wait(TEST_TIMEOUT_SCALE) == 0, run.said()
            assert 'Kubeflow' not in run.said(), run.said()
        server.shutdown()
        server.server_close()
    assert len(told) >= 2 and all(path == '/apis/status' and token == 'Bearer secret' for path, token, _ in told), told
    first, last = told[0][2]['trainerStatus'], told[-1][2]['trainerStatus']
    assert first['progressPercentage'] < 100 and last['progressPercentage'] == 100, told
    assert {metric['name'] for metric in last['metrics']} >= {'loss', 'accuracy'}, last


if __name__ == '__main__':
    cases.main(dict(globals()))
