"""Published models give the results of their libraries; the nightly workflow runs these tests."""

from __future__ import annotations

import numpy as np
import pytest
import torch
import transformers
from sklearn.datasets import load_sample_image

from support.detections import assert_same_boxes, fuse_with_reference

pytestmark = [pytest.mark.hub, pytest.mark.timeout(900)]


def test_long_text_is_embedded_as_by_encode(export, predict):
    """The topic changes after `max_seq_length`, which is half of the model's positions."""
    from sentence_transformers import SentenceTransformer

    name, texts = "sentence-transformers/all-MiniLM-L6-v2", ["a cat " * 130 + "interest rates " * 110, "Short."]
    assert "max_seq_length: 256" in export(name)
    found = predict(np.array(texts, "S")[:, None], "--text")["sentence_embedding"]
    np.testing.assert_allclose(found, SentenceTransformer(name).encode(texts), atol=1e-4)


def test_question_is_answered(export, predict):
    name = "distilbert/distilbert-base-cased-distilled-squad"
    assert "WARNING" not in export(name)
    tokenizer = transformers.AutoTokenizer.from_pretrained(name)
    tokens = tokenizer(["Where does Ada live?"], ["Ada is a baker who lives in Lisbon."], return_tensors="np")
    found = predict(tokens, "--strict")
    assert (
        tokenizer.decode(tokens["input_ids"][0, found["start_logits"].argmax() : found["end_logits"].argmax() + 1])
        == "Lisbon"
    )


def test_detr_finds_the_boxes_of_transformers(export, predict):
    name, size = "facebook/detr-resnet-50", {"height": 256, "width": 384}
    assert "WARNING" not in export(name, "--shape", "pixel_values=3,256,384")
    processor = transformers.AutoImageProcessor.from_pretrained(name, size=size)
    pixels = processor(load_sample_image("flower.jpg").copy(), return_tensors="pt")["pixel_values"]
    with torch.no_grad():
        result = transformers.AutoModelForObjectDetection.from_pretrained(name).eval()(pixels)
    (own,) = processor.post_process_object_detection(result, 0.5)
    boxes, margin = torch.column_stack((own["boxes"], own["scores"], own["labels"])).numpy(), np.array([1] * 4 + [0, 0])
    assert len(boxes)
    (found,) = predict(pixels, "--strict")["detections"]
    assert_same_boxes(found, fuse_with_reference([boxes + margin], size=3) - margin, tolerance=1e-3)
