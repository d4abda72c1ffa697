"""The values of ``Gossip.send()``.

The sender may be dishonest, so a message holds only plain data whose size follows from its own length. The
receiver checks its form before it builds any tensor.
"""

from typing import Any

from .._runtime.errors import ConfigError, Error
from .framing import Message, first_line
from .serialization import MalformedError, encode, from_json, lend, loads

_PLAIN_DATA = "dense tensors, NumPy arrays, numbers, strings, bytes and None, in lists, tuples and dicts"


def pack(value: Any) -> list[Any]:
    """Returns the pieces of a message. Raises ConfigError unless it is plain data."""
    form_of(value)
    return lend(value)


def unpack(message: Message, sender: int, form: Any) -> Any:
    """Reverses ``pack()``. Tensors are returned on the CPU.

    Args:
        message: The serialized value.
        sender: The rank to name in an error.
        form: The ``form_of()`` a value that this one must resemble, or None for any plain data.

    Raises:
        Error: The message is malformed, or has another form.
    """
    try:
        found = _form(from_json(first_line(message)))
        if form is None or found == form:
            return loads(message)
    except (Error, ValueError, TypeError) as error:
        raise MalformedError(f"peer {sender} sent an invalid message: {error}") from None
    raise MalformedError(
        f"peer {sender} sent {found!s:.200}, but receive() expects {form!s:.200}; send values like that one"
    )


def form_of(value: Any) -> Any:
    """Returns the containers, keys, dtypes and shapes of a value. Raises ConfigError unless it is plain."""
    try:
        return _form(encode(value, "value", {}))
    except ConfigError:
        raise
    except ValueError as error:
        raise ConfigError(str(error)) from None


def _form(node: Any) -> Any:
    """Implements ``form_of()`` for a result of ``encode()``. Raises ValueError for other data."""
    match node:
        case None:
            return "None"
        case bool() | int() | float():
            return "number"
        case str():
            return "str"
        case ["bytes", str()]:
            return "bytes"
        case ["tensor", _, dtype, list(shape), _]:
            return f"{dtype} {shape}"
        case ["ndarray", ["tensor", *_] as tensor]:
            return f"NumPy array of {_form(tensor)}"
        case ["list", list(items)]:
            return [_form(item) for item in items]
        case ["tuple", list(items)]:
            return tuple(_form(item) for item in items)
        case ["dict" | "OrderedDict", list(items)]:
            for key, _ in items:
                _form(key)
            return {repr(key): _form(item) for key, item in items}
    raise ValueError(f"a message may contain only {_PLAIN_DATA}, but this one has {node!r:.40}")
