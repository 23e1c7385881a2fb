"""Tiny random models, run by transformers."""

from __future__ import annotations

import io
import json
import shutil
import subprocess
import sys
from dataclasses import replace

import numpy as np
import pytest

from p2pfl.errors import ConfigError
from p2pfl.products.media import Places, named, pinned
from p2pfl.products.media.backbones import catalog
from p2pfl.products.media.backbones.files import ModelFiles
from p2pfl.products.media.backbones.pin import digest_of
from tests.products.media.tiny import WIDTH, noise_png, tiny_image_model, tiny_text_model

pytestmark = pytest.mark.slow


@pytest.fixture
def text_model(tmp_path):
    return tiny_text_model(tmp_path / "text")


def edit(path, **settings):
    path.write_text(json.dumps(json.loads(path.read_text()) | settings))


def unit(tensor):
    return (tensor / tensor.norm()).detach().numpy()


def test_an_image_is_embedded_as_its_class_token(tmp_path):
    folder = tiny_image_model(tmp_path / "image")
    import torch
    import transformers
    from PIL import Image

    (tmp_path / "1.png").write_bytes(noise_png(1))
    with Image.open(tmp_path / "1.png") as image:
        values = torch.tensor(np.array(image.resize((28, 28)))).permute(2, 0, 1) / 255
    expected = transformers.AutoModel.from_pretrained(folder)((values[None] - 0.5) / 0.25)
    found = named("image", str(folder)).images([noise_png(0), tmp_path / "1.png"])
    np.testing.assert_allclose(found.vectors[1], unit(expected.pooler_output[0]), atol=1e-5)


def test_a_text_is_the_mean_of_its_tokens_whatever_its_batch(text_model):
    import torch
    import transformers

    hidden = transformers.AutoModel.from_pretrained(text_model)(torch.tensor([[2, 4, 5, 3]]))[0]
    found = named("text", str(text_model)).texts(["x " * 254, "A b", "x " * 255, "\u200b"])
    np.testing.assert_allclose(found.vectors[1], unit(hidden[0].mean(0)), atol=1e-5)
    np.testing.assert_allclose(found.vectors[0], found.vectors[2], atol=1e-5)
    assert found.cut == 1


def test_a_second_start_does_not_import_torch(text_model, tmp_path):
    named("text", str(text_model), Places(cache=tmp_path)).texts(["a", "b"])
    program = (
        "import sys, pathlib; from p2pfl.products.media import *\n"
        "embedder = named('text', sys.argv[1], Places(cache=pathlib.Path(sys.argv[2])))\n"
        "print(embedder.texts(['b', 'a']).fresh, {'torch', 'transformers'} & sys.modules.keys())"
    )
    output = subprocess.check_output([sys.executable, "-c", program, text_model, tmp_path])
    assert output.split() == [b"0", b"set()"]


def test_files_are_checked_when_they_are_loaded(text_model, tmp_path):
    named("text", str(text_model), Places(cache=tmp_path)).texts(["a"])
    embedder = named("text", str(text_model), Places(cache=tmp_path))
    tiny_text_model(text_model, seed=1)
    with pytest.raises(ConfigError, match="is damaged or was changed"):
        embedder.texts(["b"])


def test_no_code_runs_and_no_file_outside_the_pin_is_used(text_model, tmp_path):
    expected = named("text", str(text_model)).texts(["a"]).vectors
    (text_model / "own.py").write_text(f"open({str(tmp_path / 'ran')!r}, 'w').close()")
    other = tiny_text_model(tmp_path / "other", seed=1)
    shutil.copy(other / "model.safetensors", text_model / "other.safetensors")
    edit(
        text_model / "config.json",
        auto_map={"AutoModel": "own.Model", "AutoConfig": "own.Config"},
        transformers_weights="other.safetensors",
        _attn_implementation_internal="no_such_kernel",
    )
    assert (named("text", str(text_model)).texts(["a"]).vectors == expected).all()
    edit(text_model / "config.json", model_type="own")
    with pytest.raises(ConfigError, match="supports without remote code"):
        named("text", str(text_model))
    assert not (tmp_path / "ran").exists()


def test_missing_weights_are_not_filled_with_random_ones(text_model):
    edit(text_model / "config.json", num_hidden_layers=2)
    with pytest.raises(ConfigError, match=r"lacks weights, such as encoder\.layer\.1"):
        named("text", str(text_model))


def test_shards_and_a_vocabulary_serve_as_well(text_model, tmp_path):
    import transformers

    folder = tmp_path / "sharded"
    transformers.AutoModel.from_pretrained(text_model).save_pretrained(folder, max_shard_size="9KB")
    words = json.loads((text_model / "tokenizer.json").read_text())["model"]["vocab"]
    (folder / "vocab.txt").write_text("\n".join(words))
    whole, sharded = (
        named("text", str(one)).texts(["a b"]).vectors for one in (text_model, folder)
    )
    np.testing.assert_allclose(sharded, whole, atol=1e-6)
    edit(folder / "model.safetensors.index.json", weight_map={"a": "../pytorch_model.bin"})
    with pytest.raises(ConfigError, match="names weights that are not beside it"):
        named("text", str(folder))


def test_libraries_that_give_other_numbers_than_the_catalog_are_refused(text_model, monkeypatch):
    hashes = ModelFiles.in_folder("text", text_model).hashes
    monkeypatch.setattr(
        catalog, "KNOWN", [replace(catalog.ENGLISH_MINILM, hashes=hashes, width=WIDTH)]
    )
    with pytest.raises(ConfigError, match="gives other embeddings than at other sites"):
        named("text", str(text_model)).load()


def test_an_accelerator_that_fails_leaves_the_work_to_the_cpu(text_model, monkeypatch, caplog):
    import torch

    expected = named("text", str(text_model)).texts(["a"]).vectors
    monkeypatch.setattr(
        "p2pfl.products.media.backbones.network._accelerator", lambda: torch.device("xla")
    )
    assert (named("text", str(text_model)).texts(["a"]).vectors == expected).all()
    assert "embedding on the CPU" in caplog.text


def test_a_backbone_that_masks_at_random_is_refused(tmp_path):
    import transformers

    folder = tiny_image_model(tmp_path / "image")
    sizes = {"hidden_size": WIDTH, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = transformers.ViTMAEConfig(image_size=28, patch_size=4, **sizes)
    transformers.ViTMAEModel(config).save_pretrained(folder)
    with pytest.raises(ConfigError, match="another embedding each time"):
        named("image", str(folder))


def test_the_encoder_of_t5_serves_without_its_decoder(text_model):
    import transformers

    config = transformers.T5Config(vocab_size=99, d_model=8, d_kv=4, d_ff=8, num_layers=1)
    transformers.T5EncoderModel(config).save_pretrained(text_model)
    assert named("text", str(text_model)).texts(["a b"]).vectors.shape == (1, 8)


def test_settings_of_a_whole_processor_serve_as_well(tmp_path):
    folder = tiny_image_model(tmp_path / "image")
    expected = named("image", str(folder)).images([noise_png(0)]).vectors
    alone = folder / "preprocessor_config.json"
    whole = {"image_processor": json.loads(alone.read_text())}
    (folder / "processor_config.json").write_text(json.dumps(whole))
    alone.unlink()
    assert (named("image", str(folder)).images([noise_png(0)]).vectors == expected).all()


def test_transformers_prepares_unusual_pixels_and_a_pin_of_release_0_4_keeps_its_way(tmp_path):
    import torch
    import transformers
    from PIL import Image

    folder = tiny_image_model(tmp_path / "image")
    settings = {"image_processor_type": "MobileViTImageProcessor", "size": 28, "crop_size": 28}
    (folder / "preprocessor_config.json").write_text(json.dumps(settings))
    with Image.open(io.BytesIO(noise_png(1))) as image:
        values = torch.tensor(np.array(image.resize((28, 28)))).permute(2, 0, 1)[None] / 255
    model = transformers.AutoModel.from_pretrained(folder)
    new = named("image", str(folder))
    old_digest = digest_of("image", ModelFiles.in_folder("image", folder).hashes)
    old = pinned(replace(new.backbone, digest=old_digest), str(folder))
    for embedder, given in ((new, values.flip(1)), (old, (values - 0.5) / 0.5)):
        found = embedder.images([noise_png(1)]).vectors[0]
        np.testing.assert_allclose(found, unit(model(given).pooler_output[0]), atol=1e-5)
