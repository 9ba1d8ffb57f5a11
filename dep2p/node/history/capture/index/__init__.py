"""Knows which messages a copy has, by author and seqno.

`log_copy` keeps the index up to date with the log, for the recorder's check for duplicates and for repair's
comparisons. A long capture stores it with `index_file`. While an index is being built, `latest_seqnos` answers the
recorder in its place.
"""
