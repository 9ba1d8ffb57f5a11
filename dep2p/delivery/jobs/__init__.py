"""The messages of groups, each of which has one worker at a time."""
