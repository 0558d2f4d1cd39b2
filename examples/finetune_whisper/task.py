"""Fine-tune openai/whisper-tiny to transcribe short sequences of ten words that differ only in their vowel.

The audio is synthetic: `speech/voices.py` generates it, so only the model is downloaded. To train on your own
recordings, replace `make_utterances`, and set `--seconds` to the length of the longest one.
"""

from __future__ import annotations

import re
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional
from transformers import WhisperForConditionalGeneration, WhisperProcessor
from transformers.modeling_outputs import BaseModelOutput

from disttrain_runtime.task import Counted, Task
from speech.voices import RATE, WORDS, speak

WHISPER_RATE = 16_000
POSITIONS_PER_SECOND = 50
IGNORED = -100  # The loss of transformers skips labels of this value.
MAX_TOKENS = 20  # Raise this for longer transcripts.
TEST_VOICES = 12  # The test set has speakers that are not in the training set.

Utterance = tuple[Tensor, str]


def make_utterances(voices: range, per_voice: int) -> list[Utterance]:
    """Return waveforms at 16 kHz and their transcripts, with two to four words each."""
    utterances = []
    for voice in voices:
        rng, words = np.random.default_rng(voice), torch.from_numpy(speak(voice, seed=0))
        words = functional.interpolate(words[None], scale_factor=WHISPER_RATE / RATE, mode="linear")[0]
        for _ in range(per_voice):
            chosen = rng.integers(len(WORDS), size=rng.integers(2, 5)).tolist()
            utterances.append((words[chosen].flatten(), "".join(f" {WORDS[word]}" for word in chosen)))
    return utterances


def collate(utterances: list[Utterance], processor: WhisperProcessor) -> dict[str, Tensor]:
    """Return log-mel spectrograms and padded labels. The runtime weights each rank's loss by its number of tokens."""
    waveforms, transcripts = [audio.numpy() for audio, _ in utterances], [text for _, text in utterances]
    features = processor.feature_extractor(waveforms, sampling_rate=WHISPER_RATE, return_tensors="pt")
    tokens = processor.tokenizer(transcripts, padding=True, return_tensors="pt")
    labels = tokens.input_ids.masked_fill(tokens.attention_mask == 0, IGNORED)
    return {"input_features": features.input_features, "labels": labels[:, 1:]}  # The model adds the first token.


def load_model(name: str, seconds: int) -> WhisperForConditionalGeneration:
    """Load the model with a window of `seconds` instead of 30. The encoder's cost is at least proportional to it."""
    model = WhisperForConditionalGeneration.from_pretrained(name)
    encoder, positions = model.model.encoder, seconds * POSITIONS_PER_SECOND
    encoder.embed_positions = nn.Embedding.from_pretrained(encoder.embed_positions.weight[:positions].detach().clone())
    model.config.max_source_positions = encoder.max_source_positions = positions
    model.generation_config.update(language="en", task="transcribe", forced_decoder_ids=None)
    return model


def is_correct(outputs: Any, labels: Tensor) -> Tensor:
    """Return whether every token of each transcript was predicted."""
    return ((outputs.logits.argmax(dim=2) == labels) | (labels == IGNORED)).all(dim=1)


def count_edits(hypothesis: list[str], reference: list[str]) -> int:
    """Return how many words must be substituted, inserted or deleted to correct a transcript."""
    row = list(range(len(reference) + 1))
    for word in hypothesis:
        above, row = row, [row[0] + 1]
        for index, expected in enumerate(reference):
            row.append(min(above[index] + (word != expected), above[index + 1] + 1, row[index] + 1))
    return row[-1]


def count_word_errors(outputs: Any, labels: Tensor, model: Any, processor: WhisperProcessor) -> Tensor:
    """Transcribe a batch without its labels, and return its word errors and its words."""
    encoded = BaseModelOutput(last_hidden_state=outputs.encoder_last_hidden_state)
    generated = model.generate(encoder_outputs=encoded, max_length=MAX_TOKENS)
    labels = labels.masked_fill(labels == IGNORED, processor.tokenizer.pad_token_id)
    hypothesis, reference = (
        [re.findall(r"[\w']+", text.lower()) for text in processor.batch_decode(tokens, skip_special_tokens=True)]
        for tokens in (generated, labels)
    )
    return torch.tensor([sum(map(count_edits, hypothesis, reference)), sum(map(len, reference))])


def build(
    model: str = "openai/whisper-tiny", steps: int = 80, batch_size: int = 8, lr: float = 1e-4, seconds: int = 2
) -> Task:
    """Build the task. Each parameter can be set in the job's `spec.args`, for example `--steps 200`.

    Args:
        model: A multilingual Whisper model: its name on the Hugging Face Hub, or a folder.
        steps: Number of optimizer steps.
        batch_size: Global batch size in utterances, summed over all workers.
        lr: Initial learning rate. It decays linearly to a tenth.
        seconds: The length of audio that the model hears at once, from 2 to 30.
    """
    processor = WhisperProcessor.from_pretrained(model, language="en", task="transcribe")
    processor.feature_extractor = type(processor.feature_extractor)(
        feature_size=processor.feature_extractor.feature_size, chunk_length=seconds
    )
    whisper = load_model(model, seconds)
    count_errors = partial(count_word_errors, model=whisper, processor=processor)
    return Task(
        model=whisper,
        processor=processor,
        train_data=make_utterances(range(TEST_VOICES, TEST_VOICES + 90), per_voice=8),
        eval_data=make_utterances(range(TEST_VOICES), per_voice=4),
        collate=partial(collate, processor=processor),
        metrics={"accuracy": is_correct, "wer": Counted(counts=count_errors, value=lambda sums: sums[0] / sums[1])},
        optimizer=partial(torch.optim.AdamW, lr=lr),
        schedule=partial(torch.optim.lr_scheduler.LinearLR, start_factor=1.0, end_factor=0.1, total_iters=steps),
        batch_size=batch_size,
        steps=steps,
    )
