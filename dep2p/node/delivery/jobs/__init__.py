"""Delivers jobs, the reliable messages of groups, so that each has one worker at a time."""
