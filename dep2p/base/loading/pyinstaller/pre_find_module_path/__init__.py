"""The hooks that PyInstaller runs before it looks for a module. It chooses the name of this folder."""
