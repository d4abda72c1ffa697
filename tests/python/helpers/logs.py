"""Reads the runtime's log."""

import re

# A line with the log's prefix, in which the level is padded to seven columns, and with an indented text.
CONTINUATION = re.compile(r"(\[(?:peer|node) [\d.]+\] )(?:debug  |info   |warning|error  )   (.*)")


def log_messages(output, fragment):
    """Returns the messages that contain ``fragment``, each with its continuation lines."""
    messages = []
    for line in output.splitlines():
        continuation = CONTINUATION.search(line)
        if not continuation:
            messages.append(line)
            continue
        tag, text = continuation.groups()
        # The lines of other peers may have come in between.
        latest = max(index for index, message in enumerate(messages) if tag in message)
        messages[latest] += "\n" + text
    return [message for message in messages if fragment in message]
