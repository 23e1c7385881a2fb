"""Images with differential privacy: fixed wavelet features, and a linear model that is trained.

    p2pfl node examples/private_images.py --swarm wards --shard 1/10 --epsilon 3

Noise hurts less where little is left to learn (Tramer and Boneh, arXiv:2011.11660). The features
are a first-order scattering transform. Each depends on its own image only, as the guarantee
requires.
"""

import numpy as np

from p2pfl.learning.datasets import mnist5k
from p2pfl.learning.numpy_learner import SoftmaxRegression

ANGLES, SIDE, POOL = 6, 28, 4
preprocessing = "Gabor moduli, 6 angles, pooled by 4, standardised per image"


def features(images, labels):
    spectra, maps = np.fft.fft2(images.reshape(-1, SIDE, SIDE)), []
    u, v = np.meshgrid(*[np.fft.fftfreq(SIDE)] * 2)
    for angle in np.arange(ANGLES) * np.pi / ANGLES:
        gabor = np.exp(-((u - 0.2 * np.cos(angle)) ** 2 + (v - 0.2 * np.sin(angle)) ** 2) / 0.012)
        edges = np.abs(np.fft.ifft2(spectra * gabor))
        maps.append(edges.reshape(-1, SIDE // POOL, POOL, SIDE // POOL, POOL).mean(axis=(2, 4)))
    x = np.stack(maps, axis=1)
    x = (x - x.mean(axis=1, keepdims=True)).reshape(len(x), -1)
    return x / (x.std(axis=1, keepdims=True) + 1e-6) / 4, labels


def train_data():
    return features(*mnist5k().train)


def test_data():
    return features(*mnist5k().test)


def model():
    return SoftmaxRegression(ANGLES * (SIDE // POOL) ** 2, 10)
