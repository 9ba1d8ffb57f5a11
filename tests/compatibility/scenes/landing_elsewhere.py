"""A table in which `dep2p queue land --lenient` has put the first 10 of 20 readings.

The copy of the capture from which they came is gone. The remaining copy was created after that run.
"""

from tests.compatibility.scenes.landing import continued_table


def check(scene):
    readings = continued_table(scene, "second", "--schema", "struct<n:int>", "--lenient")
    assert sorted(each["n"] for each in readings) == list(range(20)), readings
