"""Runs the checks' workers on NPUs, and emulates CANN so that torch-npu works without hardware."""
