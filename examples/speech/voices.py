"""Synthesize ten English words that differ only in their vowel. No recorded speech is used.

The pitch and the first three formants (resonances of the vocal tract) are the averages that Peterson and Barney
measured on men, women and children ("Control methods used in a study of the vowels", J. Acoust. Soc. Am. 24, 1952,
table II). Synthesis follows the source-filter model (Fant, 1960). Harmonic k of the pitch F0 has the amplitude

    1/k · Π_f |p_f|² / |(j·k·F0 - p_f) (j·k·F0 - p_f*)|

where p_f = -B_f/2 + j·F_f is the pole of formant F_f with bandwidth B_f. The initial "h" is noise passed through the
same filter.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

Signal = NDArray[np.float32]

RATE = 8000  # Samples per second, enough for the highest formant (3.7 kHz, in children).
LENGTH = 3200  # Samples per word (0.4 s).
WORDS = ("heed", "hid", "head", "had", "hod", "hawed", "hood", "who'd", "hud", "heard")

BANDWIDTHS = np.array([60.0, 100.0, 150.0])  # Formant bandwidths in Hz, textbook values for an open glottis.

# One entry per word: the pitch and formants 1 to 3, in Hz.
MEN = (
    (136, 270, 2290, 3010), (135, 390, 1990, 2550), (130, 530, 1840, 2480), (127, 660, 1720, 2410),
    (124, 730, 1090, 2440), (129, 570, 840, 2410), (137, 440, 1020, 2240), (141, 300, 870, 2240),
    (130, 640, 1190, 2390), (133, 490, 1350, 1690),
)  # fmt: skip
WOMEN = (
    (235, 310, 2790, 3310), (232, 430, 2480, 3070), (223, 610, 2330, 2990), (210, 860, 2050, 2850),
    (212, 850, 1220, 2810), (216, 590, 920, 2710), (232, 470, 1160, 2680), (231, 370, 950, 2670),
    (221, 760, 1400, 2780), (218, 500, 1640, 1960),
)  # fmt: skip
CHILDREN = (
    (272, 370, 3200, 3730), (269, 530, 2730, 3600), (260, 690, 2610, 3570), (251, 1010, 2320, 3320),
    (256, 1030, 1370, 3170), (263, 680, 1060, 3180), (276, 560, 1410, 3310), (274, 430, 1170, 3260),
    (261, 850, 1590, 3360), (261, 560, 1820, 2160),
)  # fmt: skip
SPEAKER_GROUPS = np.array([MEN, WOMEN, CHILDREN], dtype=np.float64)


def speak(voice: int, seed: int) -> Signal:
    """Return the ten words in one voice, with shape (10, LENGTH). The result depends only on the arguments."""
    rng = np.random.default_rng((seed, voice))
    table = SPEAKER_GROUPS[voice % len(SPEAKER_GROUPS)]
    pitch = table[:, :1] * rng.lognormal(0.0, 0.10)
    tract_scale = rng.lognormal(0.0, 0.04)  # The length of the vocal tract scales all formants together.
    utterances = []
    for word in range(len(WORDS)):
        formants = table[word, 1:] * tract_scale * rng.lognormal(0.0, 0.04, 3)  # Each utterance varies a little.
        utterances.append(_synthesize_word(float(pitch[word, 0]) * rng.lognormal(0.0, 0.05), formants, rng))
    return np.stack(utterances)


def _synthesize_word(pitch: float, formants: NDArray[np.float64], rng: np.random.Generator) -> Signal:
    """Synthesize one word: a breath, the vowel with falling pitch, then silence."""
    begin, end = int(rng.integers(300, 700)), int(rng.integers(2400, 3100))
    breath = np.zeros(LENGTH)
    breath[begin - 300 : begin + 100] = _synthesize_breath(400, formants, rng)
    time = np.arange(end - begin) / (end - begin)
    glide = pitch * (1.05 - 0.15 * time)
    phase = 2 * np.pi * np.cumsum(glide) / RATE + rng.uniform(0, 2 * np.pi)
    harmonics = np.arange(1, int(0.95 * RATE / 2 / glide[0]) + 1)
    amplitudes = _vocal_tract_gain(harmonics * float(glide.mean()), formants) / harmonics
    loudness = np.minimum(1.0, np.minimum(time, 1.0 - time) * 8) * np.exp(-0.5 * time)
    vowel = np.zeros(LENGTH)
    vowel[begin:end] = loudness * (amplitudes[:, None] * np.sin(harmonics[:, None] * phase)).sum(axis=0)
    signal = vowel / np.abs(vowel).max() + 0.1 * breath
    return signal.astype(np.float32)


def _synthesize_breath(length: int, formants: NDArray[np.float64], rng: np.random.Generator) -> NDArray[np.float64]:
    """Return `length` samples of noise filtered by the vocal tract."""
    spectrum = np.fft.rfft(rng.standard_normal(length) * np.hanning(length))
    noise = np.fft.irfft(spectrum * _vocal_tract_gain(np.fft.rfftfreq(length, 1 / RATE), formants), length)
    return noise / np.abs(noise).max()


def _vocal_tract_gain(frequencies: NDArray[np.float64], formants: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return the gain of the vocal tract at each frequency: the product in the module's formula."""
    gain = np.ones_like(frequencies)
    for formant, bandwidth in zip(formants, BANDWIDTHS, strict=True):
        pole = complex(-bandwidth / 2, formant)
        gain = gain * np.abs(pole) ** 2 / np.abs((1j * frequencies - pole) * (1j * frequencies - pole.conjugate()))
    return gain
