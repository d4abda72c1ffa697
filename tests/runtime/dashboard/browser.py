"""Chromium without a window, over the pipe of its debugging protocol.

    browser.py URL FILE.png [--size 1400x1000] [--dark] [--wait SECONDS] [--full]

writes a picture of a page.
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
    """The program, or None."""
    return next(filter(None, map(shutil.which, ('chromium-headless-shell', 'chromium', 'google-chrome'))), None)


class Browser:
    """One page.  `width` and `height` are those of the window."""

    def __init__(self, url, width=1400, height=1000, dark=False):
        self._profile = tempfile.TemporaryDirectory(prefix='gossamer-browser-', ignore_cleanup_errors=True)
        to_read, self._to = os.pipe()
        self._from, to_write = os.pipe()

        def pipes():  # the browser reads from descriptor 3 and writes to 4
            reader, writer = os.dup(to_read), os.dup(to_write)
            os.dup2(reader, 3)
            os.dup2(writer, 4)
        # close_fds would close 3 and 4, too
        self._process = subprocess.Popen(
            [find(), '--headless=new', '--no-sandbox', '--disable-gpu', '--disable-dev-shm-usage', '--disable-background-networking',
             '--hide-scrollbars', '--remote-debugging-pipe', f'--user-data-dir={self._profile.name}', 'about:blank'],
            preexec_fn=pipes, close_fds=False, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        os.close(to_read)
        os.close(to_write)
        self._last, self._rest, self._session = 0, b'', None
        self.errors = []  # of the page's scripts
        target = next(each for each in self.call('Target.getTargets')['targetInfos'] if each['type'] == 'page')
        self._session = self.call('Target.attachToTarget', targetId=target['targetId'], flatten=True)['sessionId']
        self.call('Runtime.enable')
        self.call('Emulation.setDeviceMetricsOverride', width=width, height=height, deviceScaleFactor=1, mobile=False)
        self.call('Emulation.setEmulatedMedia', features=[{'name': 'prefers-color-scheme', 'value': 'dark' if dark else 'light'}])
        self.call('Page.navigate', url=url)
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
        self._last += 1
        message = {'id': self._last, 'method': method, 'params': parameters}
        if self._session:
            message['sessionId'] = self._session
        os.write(self._to, json.dumps(message).encode() + b'\0')
        while True:
            while b'\0' not in self._rest:
                piece = os.read(self._from, 1 << 20)
                if not piece:
                    raise RuntimeError('the browser has ended')
                self._rest += piece
            text, _, self._rest = self._rest.partition(b'\0')
            answer = json.loads(text)
            if answer.get('method') == 'Runtime.exceptionThrown':
                self.errors.append(answer['params']['exceptionDetails'])
            if answer.get('id') == self._last:
                if 'error' in answer:
                    raise RuntimeError(f"{method}: {answer['error']['message']}")
                return answer['result']

    def value(self, expression):
        """The value of a JavaScript expression in the page."""
        answer = self.call('Runtime.evaluate', expression=expression, returnByValue=True)
        if 'exceptionDetails' in answer:
            raise RuntimeError(answer['exceptionDetails'].get('exception', {}).get('description'))
        return answer['result'].get('value')

    def until(self, expression, patience=60):
        """Waits until the expression is true; returns whether it is."""
        end = time.monotonic() + patience
        while not self.value(expression):
            if time.monotonic() > end:
                return False
            time.sleep(0.05)
        return True

    def picture(self, path, full=False):
        data = self.call('Page.captureScreenshot', format='png', captureBeyondViewport=full)['data']
        with open(path, 'wb') as file:
            file.write(base64.b64decode(data))


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument('url')
    parser.add_argument('file')
    parser.add_argument('--size', default='1400x1000')
    parser.add_argument('--dark', action='store_true')
    parser.add_argument('--wait', type=float, default=2)
    parser.add_argument('--full', action='store_true', help='the whole page, not only what the window shows')
    arguments = parser.parse_args()
    width, height = map(int, arguments.size.split('x'))
    with Browser(arguments.url, width, height, arguments.dark) as browser:
        time.sleep(arguments.wait)
        if arguments.full:
            height = browser.value('document.documentElement.scrollHeight')
            browser.call('Emulation.setDeviceMetricsOverride', width=width, height=height, deviceScaleFactor=1, mobile=False)
            time.sleep(0.3)
        browser.picture(arguments.file)
        for error in browser.errors:
            print(error)


if __name__ == '__main__':
    main()
