"""What `test_logins.py` shares with other tests."""

import hashlib
from base64 import b64encode

HA, PLUG = {"user": "ha", "password": "pw"}, {"user": "plug", "password": "pw"}


def password_line(user, password="pw"):
    salt = b"twelve bytes"
    digest = hashlib.pbkdf2_hmac("sha512", password.encode(), salt, 101)
    return f"{user}:$7$101${b64encode(salt).decode()}${b64encode(digest).decode()}\n"
