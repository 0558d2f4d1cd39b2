"""Megatron Core with pipeline parallelism."""

from common_megatron import train

train("pipeline")
