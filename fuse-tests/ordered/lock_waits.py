"""Checks, in the current directory, how record locks end and how waits for locks take signals."""

import fcntl
import os
import signal
import struct
import threading
import time
from concurrent.futures import ThreadPoolExecutor


def lock_description(file, byte, kind=fcntl.F_WRLCK, command=fcntl.F_OFD_SETLKW):
    fcntl.fcntl(file, command, struct.pack("hhqqi4x", kind, 0, byte, 1, 0))


def run_in_child(work):
    child = os.fork()
    if child == 0:
        work()
        os._exit(0)
    return child


def a_record_lock_ends_with_its_process():
    with open("process", "a") as log:
        os.waitpid(run_in_child(lambda: fcntl.lockf(log, fcntl.LOCK_EX)), 0)
        fcntl.lockf(log, fcntl.LOCK_EX | fcntl.LOCK_NB)


def the_lock_of_a_description_outlives_its_process():
    with open("description", "a") as log, open("description", "a") as other:
        os.waitpid(run_in_child(lambda: lock_description(log, 0)), 0)
        try:
            lock_description(other, 0, command=fcntl.F_OFD_SETLK)
        except BlockingIOError:
            return
        raise AssertionError("the lock has ended")


def a_timer_disturbs_no_waiting_thread():
    def take_lock():
        with open("timer") as file:
            fcntl.flock(file, fcntl.LOCK_EX)

    with open("timer", "w") as held, ThreadPoolExecutor(4) as pool:
        fcntl.flock(held, fcntl.LOCK_EX)
        threading.Timer(0.7, fcntl.flock, (held, fcntl.LOCK_UN)).start()
        waits = [pool.submit(take_lock) for _ in range(4)]
        signal.signal(signal.SIGALRM, lambda *_: None)
        signal.setitimer(signal.ITIMER_REAL, 0.1, 0.02)
        take_lock()
        for wait in waits:
            wait.result()
        signal.setitimer(signal.ITIMER_REAL, 0)


def a_process_stops_while_its_second_thread_waits():
    def wait_in_a_thread():
        threading.Thread(target=lock_description, args=(other, 0)).start()
        time.sleep(600)

    with open("stop", "w+") as held, open("stop", "w+") as other:
        lock_description(held, 0)
        child = run_in_child(wait_in_a_thread)
        time.sleep(0.3)
        os.kill(child, signal.SIGSTOP)
        assert os.WIFSTOPPED(os.waitpid(child, os.WUNTRACED)[1])
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)


def descriptions_have_no_deadlocks():
    with open("cycle", "w+") as first, open("cycle", "w+") as second, ThreadPoolExecutor(1) as pool:
        lock_description(first, 0)
        lock_description(second, 1)
        wait = pool.submit(lock_description, first, 1)
        time.sleep(0.2)
        threading.Timer(0.2, lock_description, (first, 0, fcntl.F_UNLCK)).start()
        try:
            lock_description(second, 0)
        finally:
            lock_description(second, 1, fcntl.F_UNLCK)
        wait.result()


a_record_lock_ends_with_its_process()
the_lock_of_a_description_outlives_its_process()
a_process_stops_while_its_second_thread_waits()
a_timer_disturbs_no_waiting_thread()
descriptions_have_no_deadlocks()
