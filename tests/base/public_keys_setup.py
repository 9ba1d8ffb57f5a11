"""What `test_public_keys.py` shares with other tests."""


def encoded(kind: int, data: bytes) -> bytes:
    """The protobuf of a key."""
    size = bytes((len(data),)) if len(data) < 0x80 else bytes((len(data) & 0x7F | 0x80, len(data) >> 7))
    return bytes((0x08, kind, 0x12)) + size + data


def der_integer(number: int) -> bytes:
    data = number.to_bytes(number.bit_length() // 8 + 1, "big")
    return b"\x02" + _length(len(data)) + data


def _length(size: int) -> bytes:
    if size < 0x80:
        return bytes((size,))
    return (b"\x81" + bytes((size,))) if size < 0x100 else b"\x82" + size.to_bytes(2, "big")


def private_with_prime(bits: int) -> bytes:
    """A PKCS#1 private key whose primes a careless parser would test, each for seconds."""
    prime = 2**bits - 1
    body = b"".join(der_integer(n) for n in (0, prime * 3, 65537, 5, prime, 3, 5, 5, 5))
    return b"\x30" + _length(len(body)) + body
