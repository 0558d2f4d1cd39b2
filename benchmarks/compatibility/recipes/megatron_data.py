"""Megatron Core with data parallelism."""

from common_megatron import train

train("data")
