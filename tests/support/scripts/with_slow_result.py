"""Runs a script unchanged with a slow write of its result, and sends it a signal when it ends in the first start.

python with_slow_result.py SIGNAL script.py [its arguments]
"""

import os
import re
import runpy
import signal
import sys
import time

SIGNAL = signal.Signals[sys.argv[1]]
WEIGHTS_FILE = re.compile(r"\.writing-0+28-\w{8}/(checkpoint-28/)?model\.\w+$")


def delay_write(event, arguments):
    if event == "open" and WEIGHTS_FILE.search(str(arguments[0])):
        time.sleep(1)
        if arguments[1] == "r":
            print("the weights of the draft are read again", flush=True)


sys.addaudithook(delay_write)
sys.argv = sys.argv[2:]
runpy.run_path(sys.argv[0], run_name="__main__")
if os.environ["DISTTRAIN_INCARNATION"] == "1":
    signal.raise_signal(SIGNAL)
