"""The calls into Windows that neither Python nor psutil offers; elsewhere this module is empty.

A job object takes the place of a process group, and a named event that of SIGTERM. Ctrl-Break
cannot serve as that signal, because it needs a console, which a notebook's kernel may lack.
"""

from __future__ import annotations

import ctypes
import os
import secrets
import signal
import sys
import threading
from contextlib import ExitStack
from ctypes import wintypes
from functools import cache

if sys.platform == "win32":
    _kernel = ctypes.WinDLL("kernel32", use_last_error=True)
    _EXTENDED_LIMITS, _KILL_ON_JOB_CLOSE = 9, 0x2000
    _JOB_ASSIGN_PROCESS, _EVENT_MODIFY_STATE, _PROCESS_QUOTA_AND_TERMINATE = 0x1, 0x2, 0x101
    _FOREVER = -1
    _JOB = "p2pfl-job-{number}"
    _STOP_EVENT = "p2pfl-stop-{pid}"

    class _Limits(ctypes.Structure):
        """The layout of JOBOBJECT_EXTENDED_LIMIT_INFORMATION, of which only the flags are set."""

        _fields_ = (
            ("times", ctypes.c_int64 * 2),
            ("flags", wintypes.DWORD),
            ("working_set_processes_affinity", ctypes.c_size_t * 4),
            ("classes", wintypes.DWORD * 2),
            ("io_counters", ctypes.c_uint64 * 6),
            ("memory", ctypes.c_size_t * 4),
        )

    def _call(name: str, *arguments: object) -> wintypes.HANDLE:
        """Call a function that returns 0 if it fails; only 32 bits of a handle are significant."""
        if not (result := getattr(_kernel, name)(*arguments)):
            raise ctypes.WinError(ctypes.get_last_error())
        return wintypes.HANDLE(result)

    class Job:
        """Processes that Windows kills, with their children, when their owner ends in any way."""

        def __init__(self) -> None:
            self.number = secrets.randbits(128)
            name = _JOB.format(number=self.number)
            self._handle: wintypes.HANDLE | None = _call("CreateJobObjectW", None, name)
            limits = _Limits(flags=_KILL_ON_JOB_CLOSE)
            data = ctypes.byref(limits), ctypes.sizeof(limits)
            _call("SetInformationJobObject", self._handle, _EXTENDED_LIMITS, *data)

        def close(self) -> None:
            """Kill the processes; closing twice does nothing."""
            if self._handle is not None:
                _kernel.TerminateJobObject(self._handle, 1)
                _kernel.CloseHandle(self._handle)
                self._handle = None

    def add_to_job(number: int, pid: int) -> None:
        """Put a process into a job.

        Raises:
            OSError: the job or the process is gone.
        """
        with ExitStack() as handles:
            job = _call("OpenJobObjectW", _JOB_ASSIGN_PROCESS, False, _JOB.format(number=number))
            handles.callback(_kernel.CloseHandle, job)
            process = _call("OpenProcess", _PROCESS_QUOTA_AND_TERMINATE, False, pid)
            handles.callback(_kernel.CloseHandle, process)
            _call("AssignProcessToJobObject", job, process)

    @cache
    def receive_sigterm() -> None:
        """Raise SIGTERM in this process once another of the same user calls `send_sigterm`."""
        event = _call("CreateEventW", None, True, False, _STOP_EVENT.format(pid=os.getpid()))

        def wait() -> None:
            _kernel.WaitForSingleObject(event, _FOREVER)
            signal.raise_signal(signal.SIGTERM)

        threading.Thread(target=wait, name="p2pfl-stop", daemon=True).start()

    def send_sigterm(pid: int) -> bool:
        """Ask a process to stop; return False if it has not called `receive_sigterm`."""
        try:
            event = _call("OpenEventW", _EVENT_MODIFY_STATE, False, _STOP_EVENT.format(pid=pid))
        except OSError:
            return False
        _kernel.SetEvent(event)
        _kernel.CloseHandle(event)
        return True

    def ignore_ctrl_c(is_ignored: bool) -> None:
        """Turn Ctrl-C off or on for this process; the processes that it starts inherit that."""
        _kernel.SetConsoleCtrlHandler(None, is_ignored)
