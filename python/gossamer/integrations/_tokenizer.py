"""Identifies a tokenizer, so that the runtime can refuse peers whose token IDs mean different things."""

import hashlib
import json
from typing import Any


def describe_vocabulary(tokenizer: Any) -> str | None:
    """Returns the size and a checksum of the vocabulary, or None for an object that has none."""
    if not hasattr(tokenizer, "get_vocab"):
        return None
    try:
        vocabulary = tokenizer.get_vocab()
    except NotImplementedError:  # from the base class in Transformers
        return None
    entries = sorted((int(index), str(token)) for token, index in vocabulary.items())
    return f"{len(entries)} tokens, sha256:{hashlib.sha256(json.dumps(entries).encode()).hexdigest()[:16]}"
