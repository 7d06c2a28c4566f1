"""Imitates a long kernel on the NPU of this process."""

import ctypes

import torch


def stall_device(seconds):
    """Queue a task that takes so long on the current stream, and return at once."""
    stream = ctypes.c_void_p(torch.npu.current_stream().npu_stream)
    launch = ctypes.CDLL("libascendcl.so").aclrtLaunchHostFunc
    assert launch(stream, ctypes.CDLL(None).sleep, ctypes.c_void_p(seconds)) == 0
