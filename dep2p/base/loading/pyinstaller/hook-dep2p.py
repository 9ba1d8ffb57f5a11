"""PyInstaller runs this file for each program that imports dep2p."""

from dep2p.base.loading.pyinstaller import hidden_imports

hiddenimports: list[str] = hidden_imports()
