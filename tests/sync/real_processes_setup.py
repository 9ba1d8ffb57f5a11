"""What `test_real_processes.py` shares with other tests."""

import subprocess
import sys

HEAD = """
import os, signal, sys, threading, time, warnings
import dep2p.sync
from dep2p.sync import Client
signal.signal(signal.SIGINT, signal.default_int_handler)
warnings.filterwarnings("ignore", ".*multi-threaded")
client = Client(data_dir=sys.argv[1])
"""


def start(program, data_dir):
    command = [sys.executable, "-c", HEAD + program, str(data_dir)]
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


def run(program, data_dir):
    with start(program, data_dir) as process:
        try:
            return (*process.communicate(timeout=90), process.returncode)
        finally:
            process.kill()
