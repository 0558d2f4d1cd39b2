"""Megatron Core with tensor parallelism."""

from common_megatron import train

train("tensor")
