"""Shortens the pictures of a body that is too large for the nodes."""

_MIN_PICTURE_BYTES = 16 << 10
_KEPT_BYTES = 128
"""Bytes that a shortened picture keeps at each end."""


def shortened(body: bytes, max_bytes: int) -> bytes:
    """Shortens the last pictures of a body until it has at most `max_bytes`, or none is left.

    The beginning stays equal to that of the conversation's earlier turns.
    """
    parts, size = body.split(b'"'), len(body)
    for at in reversed(range(len(parts))):
        part = parts[at]
        if size > max_bytes and _is_picture(part):
            # Neither cut may be within an escape sequence.
            parts[at] = part[:_KEPT_BYTES].partition(b"\\")[0] + part[-_KEPT_BYTES:].lstrip(b"\\")
            size -= len(part) - len(parts[at])
    return b'"'.join(parts)


def _is_picture(part: bytes) -> bool:
    """Returns true if the bytes between two quotes look like base64, after a prefix such as `data:image/png;base64,`."""
    return len(part) >= _MIN_PICTURE_BYTES and part.isascii() and part.find(b" ", _KEPT_BYTES) == part.find(b",", _KEPT_BYTES) == -1
