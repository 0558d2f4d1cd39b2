"""Measures what default settings do with twelve faults, and with healthy programs that look faulty."""
