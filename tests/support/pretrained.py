"""Downloads the pretrained models of tests, whose jobs run without network access."""

from __future__ import annotations

from pathlib import Path


def download_vit() -> Path:
    """Return a folder with the configuration and the weights of google/vit-base-patch16-224 (350 MB)."""
    from huggingface_hub import snapshot_download

    return Path(snapshot_download("google/vit-base-patch16-224", allow_patterns=["config.json", "model.safetensors"]))


def download_distilgpt2_tokenizer() -> Path:
    """Return a folder with the tokenizer of distilbert/distilgpt2."""
    from huggingface_hub import snapshot_download

    files = ["config.json", "tokenizer.json", "tokenizer_config.json"]
    return Path(snapshot_download("distilbert/distilgpt2", allow_patterns=files))
