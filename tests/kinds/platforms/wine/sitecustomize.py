"""Fills a gap of Wine 8, which Windows does not have."""

import _winapi

del _winapi.CopyFile2  # shutil has a fallback
