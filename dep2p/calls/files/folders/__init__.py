"""The transfer of a folder: many files on one stream, of which only the new and the changed ones travel."""
