"""The beginning of a program that dies by SIGKILL at the call that its first argument counts to."""

# The process kills itself at one of its calls on the disk: a timer would seldom meet the narrow moments.
DIES = """
import os, signal, sys
left = [int(sys.argv.pop(1))]

def counted(real):
    def call(*arguments, **options):
        left[0] -= 1
        if left[0] == 0:
            os.kill(os.getpid(), signal.SIGKILL)
        return real(*arguments, **options)
    return call

def count(*names):
    for name in names:
        setattr(os, name, counted(getattr(os, name)))
"""
