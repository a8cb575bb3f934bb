"""Seven kinds of torch ensembles from competitions. Each is saved once, and serves records that `save` never saw."""

from __future__ import annotations

import wave
from pathlib import Path

import cv2
import numpy as np
import pandas as pd
import pytest
import torch
from torch import nn
from torch.nn import functional

import ensemblectl
from support.saving import assert_serves, make_tokenizer, read_spec, softmax, write_photos

MEAN = np.array([0.485, 0.456, 0.406], np.float32)
STD = np.array([0.229, 0.224, 0.225], np.float32)
SAMPLE_SIZES = [(96, 64)] * 3
OTHER_SIZES = [(50, 120), (333, 211), (32, 32)]


@pytest.fixture(autouse=True)
def seed_torch():
    torch.manual_seed(0)


def read_photo(path: Path, size: tuple[int, int]) -> np.ndarray:
    pixels = cv2.resize(cv2.imread(str(path)), size, interpolation=cv2.INTER_CUBIC)
    return ((pixels.astype(np.float32) / 255 - MEAN) / STD).transpose(2, 0, 1)


def run(module: nn.Module, *arrays: np.ndarray) -> np.ndarray:
    with torch.no_grad():
        return module.eval()(*(torch.tensor(values.copy()) for values in arrays)).numpy()


def make_backbone(width: int = 8) -> nn.Module:
    return nn.Sequential(
        nn.Conv2d(3, width, 3, 2, 1), nn.BatchNorm2d(width), nn.ReLU(), nn.Conv2d(width, width, 3, 2, 1)
    )


class Breaths(nn.Module):
    def __init__(self):
        super().__init__()
        self.lstm = nn.LSTM(4, 8, num_layers=2, dropout=0.3, bidirectional=True, batch_first=True)
        self.head = nn.Linear(16, 1)

    def forward(self, steps):
        return self.head(self.lstm(steps)[0]).squeeze(-1)


@pytest.mark.slow
def test_lstm_folds_in_data_parallel_with_a_median(tmp_path):
    from sklearn.preprocessing import RobustScaler

    random = np.random.default_rng(0)
    scaler = RobustScaler().fit(random.normal(size=(100, 4)))
    folds = {f"fold {index}": nn.DataParallel(Breaths()).train() for index in range(3)}

    def add_features(item):
        flow = item["flow"]
        steps = np.stack([flow, flow.cumsum(), np.diff(flow, prepend=0), np.full_like(flow, item["resistance"])], 1)
        return scaler.transform(steps)[None]

    def take_median(outputs, item):
        return np.median(list(outputs.values()), axis=0)[0]

    def make_records(lengths):
        return [{"flow": random.normal(size=length), "resistance": int(random.integers(5))} for length in lengths]

    members = {name: (fold, add_features) for name, fold in folds.items()}
    report = ensemblectl.save(tmp_path / "breaths", members, take_median, data=make_records([80] * 4))

    assert set(report.formats.values()) == {"ONNX"}
    assert report.largest_difference < 1e-4
    assert all(fold.training and fold.module.lstm.training for fold in folds.values())

    def plain(item):
        steps = add_features(item).astype(np.float32)
        return take_median({name: run(fold, steps) for name, fold in folds.items()}, item)

    assert_serves(report.manifest, make_records([80, 5, 300]), plain)


class UNet(nn.Module):
    def __init__(self):
        super().__init__()
        self.down = nn.Conv2d(3, 6, 3, 2, 1)
        self.up = nn.ConvTranspose2d(6, 6, 2, 2)
        self.head = nn.Conv2d(9, 4, 1)

    def forward(self, photo):
        return self.head(torch.cat([self.up(self.down(photo).relu()), photo], 1))


class Pyramid(nn.Module):
    def __init__(self):
        super().__init__()
        self.backbone = make_backbone()
        self.head = nn.Conv2d(8, 4, 1)

    def forward(self, photo):
        logits = functional.interpolate(self.head(self.backbone(photo)), size=photo.shape[-2:], mode="bilinear")
        return logits, logits.mean((2, 3))


@pytest.mark.slow
def test_masks_of_a_unet_and_a_pyramid_in_the_size_of_each_photo(tmp_path):
    unet = UNet()
    pyramid = Pyramid()

    def pad(item):
        pixels = cv2.imread(str(item["photo"])).astype(np.float32) / 255
        height, width = pixels.shape[:2]
        return np.pad(pixels, ((0, -height % 32), (0, -width % 32), (0, 0))).transpose(2, 0, 1)[None]

    def find_defects(outputs, item):
        height, width = cv2.imread(str(item["photo"])).shape[:2]
        logits, presence = outputs["fpn"]
        scores = 1 / (1 + np.exp(-(outputs["unet"] + logits)[0, :, :height, :width]))
        return {"scores": scores, "classes": [f"defect {index}" for index in np.flatnonzero(presence[0] > 0)]}

    sample = [{"photo": path} for path in write_photos(tmp_path / "sample", SAMPLE_SIZES)]
    members = {"unet": (unet, pad), "fpn": (pyramid, pad)}
    report = ensemblectl.save(tmp_path / "steel", members, find_defects, data=sample, verify=False)
    assert set(report.formats.values()) == {"ONNX"}

    def plain(item):
        with torch.no_grad():
            both = [values.numpy() for values in pyramid.eval()(torch.tensor(pad(item)))]
        return find_defects({"unet": run(unet, pad(item)), "fpn": both}, item)

    assert_serves(report.manifest, [{"photo": path} for path in write_photos(tmp_path / "new", OTHER_SIZES, 1)], plain)


def test_timm_models_at_two_sizes_with_flips(tmp_path):
    import timm

    small_net = timm.create_model("test_resnet", num_classes=5)
    large_net = timm.create_model("test_efficientnet", num_classes=5, drop_rate=0.5)

    def flip(pixels):
        return np.stack([pixels, pixels[..., ::-1], pixels.transpose(0, 2, 1)])

    def small(item):
        return flip(read_photo(item["photo"], (32, 32)))

    def large(item):
        return flip(read_photo(item["photo"], (48, 48)))

    def blend(outputs, item):
        return np.mean([softmax(logits).mean(0) for logits in outputs.values()], axis=0)

    sample = pd.DataFrame({"photo": write_photos(tmp_path / "sample", SAMPLE_SIZES)})
    members = {"small": (small_net, small), "large": (large_net, large)}
    report = ensemblectl.save(tmp_path / "cassava", members=members, combine=blend, data=sample, verify=False)
    assert set(report.formats.values()) == {"ONNX"}

    def plain(item):
        return blend({name: run(net, function(item)) for name, (net, function) in members.items()}, item)

    assert_serves(report.manifest, [{"photo": path} for path in write_photos(tmp_path / "new", OTHER_SIZES, 1)], plain)


class Essays(nn.Module):
    def __init__(self, encoder):
        super().__init__()
        self.encoder = encoder
        self.head = nn.Linear(16, 6)

    def forward(self, inputs):
        states = self.encoder(**inputs).last_hidden_state
        mask = inputs["attention_mask"].unsqueeze(-1).float()
        return self.head((states * mask).sum(1) / mask.sum(1).clamp(min=1e-9))


def test_transformers_with_their_own_pooling_and_a_mapping_as_output(tmp_path):
    import transformers

    tokenizer = make_tokenizer()
    sizes = {"vocab_size": 9, "hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    sizes |= {"intermediate_size": 16, "pad_token_id": 0}
    pooled = Essays(transformers.DebertaV2Model(transformers.DebertaV2Config(**sizes, relative_attention=True)))
    plain_head = transformers.RobertaForSequenceClassification(transformers.RobertaConfig(**sizes, num_labels=6))

    def tokenize(item):
        return tokenizer([item["text"] or ""], truncation=True, max_length=200, return_tensors="pt")

    def grade(outputs, item):
        scores = 0.7 * outputs["deberta"][0] + 0.3 * outputs["roberta"].logits[0]
        return {"scores": scores, "best": plain_head.config.id2label[int(outputs["roberta"]["logits"].argmax())]}

    sample = pd.DataFrame({"text": ["the essay is short", "the essay is long"]})
    members = {"deberta": (pooled, tokenize), "roberta": (plain_head, tokenize)}
    report = ensemblectl.save(tmp_path / "essays", members, grade, data=sample, verify=False)
    assert set(report.formats.values()) == {"ONNX"}

    def plain(item):
        with torch.no_grad():
            head = plain_head.eval()(**tokenize(item))
            head.logits = head.logits.numpy()
            return grade({"deberta": pooled.eval()(tokenize(item)).numpy(), "roberta": head}, item)

    texts = ["", None, "café", "the long essay " * 20, "is the essay long " * 30_000]
    assert_serves(report.manifest, [{"text": text} for text in texts], plain)


class Swish(torch.autograd.Function):
    @staticmethod
    def forward(context, values):
        return values * torch.sigmoid(values)


class Whales(nn.Module):
    """Like a LightningModule, it holds objects from its training, and a buffer for each class."""

    def __init__(self):
        super().__init__()
        self.backbone = make_backbone()
        self.power = nn.Parameter(torch.tensor([3.0]))
        self.centers = nn.Parameter(torch.randn(7, 8))
        self.optimizer = torch.optim.AdamW(self.parameters())

    def forward(self, photo, labels=None):
        maps = Swish.apply(self.backbone(photo)).clamp(min=1e-6).pow(self.power)
        embedding = functional.avg_pool2d(maps, (maps.size(-2), maps.size(-1))).pow(1 / self.power).flatten(1)
        cosines = functional.linear(functional.normalize(embedding), functional.normalize(self.centers))
        return {"cosines": cosines, "embedding": embedding, "loss": None}


@pytest.mark.slow
def test_compiled_modules_with_gem_pooling_and_ranked_names(tmp_path):
    nets = {"first": Whales(), "second": Whales()}
    names = np.array([f"whale {index}" for index in range(7)])

    def flip(item):
        pixels = torch.from_numpy(read_photo(item["photo"], (32, 24)))
        return torch.stack([pixels, pixels.flip(-1)])

    def rank(outputs, item):
        cosines = np.mean([output["cosines"].mean(0) for output in outputs.values()], axis=0)
        embedding = np.concatenate([output["embedding"].mean(0) for output in outputs.values()])
        return {"names": names[np.argsort(-cosines)[:5]], "embedding": embedding}

    sample = [{"photo": path} for path in write_photos(tmp_path / "sample", SAMPLE_SIZES)]
    members = {"first": (torch.compile(nets["first"]), flip), "second": (nets["second"], flip)}
    report = ensemblectl.save(tmp_path / "whales", members, rank, data=sample, verify=False)
    assert set(report.formats.values()) == {"ONNX"}

    def plain(item):
        outputs = {}
        for name, net in nets.items():
            with torch.no_grad():
                output = net.eval()(flip(item))
            outputs[name] = {key: output[key].numpy() for key in ("cosines", "embedding")}
        return rank(outputs, item)

    assert_serves(report.manifest, [{"photo": path} for path in write_photos(tmp_path / "new", OTHER_SIZES, 1)], plain)


class Birds(nn.Module):
    """As with torchaudio's `AmplitudeToDB(top_db=...)`, the loudest clip of a batch sets the floor of all."""

    def __init__(self):
        super().__init__()
        self.register_buffer("window", torch.hann_window(64))
        self.register_buffer("filters", torch.rand(33, 8))
        self.head = nn.Linear(8, 3)

    def forward(self, clips):
        spectrum = torch.stft(clips, 64, 32, window=self.window, return_complex=True).abs().pow(2)
        decibels = 10 * torch.log10((spectrum.transpose(1, 2) @ self.filters).clamp(min=1e-10))
        decibels = torch.maximum(decibels, decibels.amax() - 20)
        return self.head(decibels.mean(1) / 20)


def write_sounds(folder: Path, lengths: list[int]) -> list[dict[str, Path]]:
    folder.mkdir()
    records = []
    for index, length in enumerate(lengths):
        loudness = np.geomspace(20, 8000 / (index + 1), length)
        with wave.open(str(folder / f"{index}.wav"), "w") as sound:
            sound.setparams((1, 2, 800, 0, "NONE", ""))
            sound.writeframes((np.random.default_rng(length).normal(size=length) * loudness).astype("<i2").tobytes())
        records.append({"sound": folder / f"{index}.wav"})
    return records


@pytest.mark.slow
def test_clips_of_a_recording_whose_rows_interact(tmp_path):
    nets = {"a": Birds(), "b": Birds()}

    def cut(item):
        with wave.open(str(item["sound"])) as sound:
            samples = np.frombuffer(sound.readframes(sound.getnframes()), "<i2") / np.float32(32768)
        return np.pad(samples, (0, -len(samples) % 400)).reshape(-1, 400)

    def score_clips(outputs, item):
        scores = np.mean([1 / (1 + np.exp(-logits)) for logits in outputs.values()], axis=0)
        return {"clips": scores, "recording": scores.max(0)}

    members = {name: (net, cut) for name, net in nets.items()}
    sample = write_sounds(tmp_path / "sample", [1200, 1200])
    report = ensemblectl.save(tmp_path / "birds", members, score_clips, data=sample, verify=False)
    assert "Python" not in report.formats.values()

    def plain(item):
        return score_clips({name: run(net, cut(item)) for name, net in nets.items()}, item)

    assert_serves(report.manifest, write_sounds(tmp_path / "new", [300, 1200, 9000]), plain)


class Lesions(nn.Module):
    def __init__(self, metadata_width):
        super().__init__()
        self.backbone = make_backbone()
        self.head = nn.Linear(8 + metadata_width, 2)

    def forward(self, photo, metadata=None):
        features = self.backbone(photo).mean((2, 3))
        return self.head(features if metadata is None else torch.cat([features, metadata], 1))


def test_photos_with_metadata_that_only_one_member_takes(tmp_path):
    with_metadata = Lesions(3)
    without = Lesions(0)
    sites = {"head": 1, "torso": 2}

    def photo(item):
        return read_photo(item["photo"], (32, 32))[None]

    def photo_and_metadata(item):
        age = 45 if pd.isna(item["age"]) else item["age"]
        metadata = [age / 90, sites.get(item["site"], -1), item["is_smoker"] is True]
        return photo(item), np.array([metadata], np.float32)

    def blend(outputs, item):
        return softmax(outputs["meta"])[0, 1] ** 0.5 * softmax(outputs["photo"])[0, 1] ** 0.5

    sample = pd.DataFrame({"age": [30, 60, 75], "site": ["head", "torso", "head"], "is_smoker": [True, False, False]})
    sample["photo"] = write_photos(tmp_path / "sample", SAMPLE_SIZES)
    members = {"meta": (with_metadata, photo_and_metadata), "photo": (without, photo)}
    report = ensemblectl.save(tmp_path / "melanoma", members, blend, data=sample, verify=False)
    assert [len(member["columns"]) for member in read_spec(report.manifest)["members"]] == [2, 1]

    def plain(item):
        return blend({"meta": run(with_metadata, *photo_and_metadata(item)), "photo": run(without, photo(item))}, item)

    paths = write_photos(tmp_path / "new", OTHER_SIZES, 1)
    records = [
        {"photo": paths[0], "age": None, "site": "a site with a much longer name", "is_smoker": True},
        {"photo": paths[1], "age": 104, "site": None, "is_smoker": None},
        {"photo": paths[2], "age": 2, "site": "torso", "is_smoker": False},
    ]
    assert_serves(report.manifest, records, plain)
