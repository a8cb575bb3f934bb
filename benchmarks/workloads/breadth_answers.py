"""The answer quality of breadth.py: five folds of a small BERT rate a question and its answer.

As a project, it has four folds of a small DeBERTa.
"""

from __future__ import annotations

import html
import re
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from transformers import (
    AutoModelForSequenceClassification,
    AutoTokenizer,
    BertConfig,
    BertForSequenceClassification,
    BertTokenizer,
    DebertaV2Config,
)

FOLDS = 5
DEBERTA_FOLDS = 4
PROJECT_RECORDS = 532
MAX_TOKENS = 128
TARGETS = ("helpful", "plausible", "relevant", "satisfying", "well_written")
SPECIAL_TOKENS = ("[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]")
STEMS = 2000
SUFFIXES = ("s", "ed", "ing")


def generate_answers(count: int) -> list[dict[str, Any]]:
    """Return questions with answers in HTML, of different lengths. Some exceed the limit of tokens."""
    random = np.random.default_rng(0)
    records = []
    for _ in range(count):
        title = _generate_text(random, 4, 10)
        question = _generate_text(random, 8, 30)
        answer = _generate_text(random, 10, 70)
        records.append({"title": f"{title}?", "question": f"<p>{question}?</p>", "answer": f"<p>{answer}.</p>"})
    return records


def _generate_text(random: np.random.Generator, min_words: int, max_words: int) -> str:
    length = random.integers(min_words, max_words)
    stems = random.zipf(1.2, length) % STEMS
    suffixes = random.choice(["", *SUFFIXES], length, p=[0.7, 0.1, 0.1, 0.1])
    return " ".join(f"word{stem}{suffix}" for stem, suffix in zip(stems, suffixes, strict=True)).capitalize()


def clean_text(text: str) -> str:
    """Return a text without HTML and repeated white space."""
    without_tags = re.sub(r"<[^>]+>", " ", text)
    return " ".join(html.unescape(without_tags).split())


@dataclass(frozen=True)
class AnswerRater:
    """The folds, and the tokenizer that they share."""

    members: dict[str, Any]
    tokenizer: Any

    def predict(self, record: dict[str, Any]) -> dict[str, Any]:
        """Return the folds' mean rating for each target, and the number of tokens."""
        question = clean_text(f"{record['title']} {record['question']}")
        answer = clean_text(record["answer"])
        inputs = self.tokenizer(question, answer, truncation=True, max_length=MAX_TOKENS, return_tensors="pt")
        ratings = []
        with torch.no_grad():
            for model in self.members.values():
                logits = model(**inputs).logits
                ratings.append(torch.sigmoid(logits).cpu().numpy())
        means = np.mean(ratings, axis=0)[0].tolist()
        return {"ratings": dict(zip(TARGETS, means, strict=True)), "tokens": inputs["input_ids"].shape[1]}


def create_rater() -> AnswerRater:
    """Create a WordPiece tokenizer, and the folds with seeded random weights."""
    tokens = [*SPECIAL_TOKENS, ".", "?"]
    tokens += [f"word{stem}" for stem in range(STEMS)]
    tokens += [f"##{suffix}" for suffix in SUFFIXES]
    tokenizer = BertTokenizer(vocab={token: index for index, token in enumerate(tokens)})
    config = BertConfig(
        vocab_size=len(tokens),
        hidden_size=128,
        num_hidden_layers=2,
        num_attention_heads=2,
        intermediate_size=512,
        max_position_embeddings=MAX_TOKENS,
        num_labels=len(TARGETS),
        initializer_range=0.1,  # With the default, the ratings of different records are too close to check.
    )
    torch.manual_seed(0)
    members = {f"fold-{fold}": BertForSequenceClassification(config).eval() for fold in range(FOLDS)}
    return AnswerRater(members, tokenizer)


def write_models() -> list[dict[str, Any]]:
    """See projects.py. The settings of the attention are those of DeBERTa V3."""
    tokenizer = create_rater().tokenizer
    tokenizer.save_pretrained("tokenizer")
    config = DebertaV2Config(
        vocab_size=len(tokenizer),
        hidden_size=128,
        pooler_hidden_size=128,
        num_hidden_layers=2,
        num_attention_heads=2,
        intermediate_size=512,
        max_position_embeddings=MAX_TOKENS,
        relative_attention=True,
        position_buckets=MAX_TOKENS // 2,
        pos_att_type=["p2c", "c2p"],
        norm_rel_ebd="layer_norm",
        share_att_key=True,
        position_biased_input=False,
        num_labels=len(TARGETS),
        initializer_range=0.1,
    )
    for fold in range(DEBERTA_FOLDS):
        AutoModelForSequenceClassification.from_config(config).save_pretrained(f"fold-{fold}")
    return generate_answers(PROJECT_RECORDS)


def load_service() -> AnswerRater:
    """See projects.py."""
    names = [f"fold-{fold}" for fold in range(DEBERTA_FOLDS)]
    members = {name: AutoModelForSequenceClassification.from_pretrained(name).eval() for name in names}
    return AnswerRater(members, AutoTokenizer.from_pretrained("tokenizer"))
