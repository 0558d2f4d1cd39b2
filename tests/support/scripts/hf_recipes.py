"""Hugging Face Trainer scripts that use many features at once. Imports nothing of disttrain; deterministic on a CPU.

    torchrun --nproc-per-node 3 hf_recipes.py --output-dir OUT RECIPE

Every rank ends with `final rank=R world=W step=N digest=…`, which covers the weights and whatever else the recipe
computes. FAULTS in the environment is a list such as `1:on_log:6 0+1:on_save:9:fold-1`. The ranks of each entry kill
themselves once: at that callback event and step, and in the call with that output directory. With `pods` in place of
the ranks, all pods are lost with their snapshots. A fault at the step LOSES_FILE_AT also deletes a file of that step's
checkpoint.
"""

import argparse
import hashlib
import os
import random
import signal
import subprocess
import time
from contextlib import suppress
from functools import partial
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
import transformers
from torch import nn
from transformers import (
    EarlyStoppingCallback,
    GPT2Config,
    GPT2LMHeadModel,
    Seq2SeqTrainer,
    Seq2SeqTrainingArguments,
    Trainer,
    TrainerCallback,
    TrainingArguments,
    set_seed,
)

SIZES = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}


class Faults(TrainerCallback):
    def on_event(self, event, args, state):
        for fault in os.environ.get("FAULTS", "").split():
            ranks, at_event, step, directory = f"{fault}:".split(":")[:4]
            marker = Path(os.environ["DISTTRAIN_JOB_DIR"], f"fault-{fault}-{args.process_index}")
            is_due = (at_event, int(step)) == (event, state.global_step) and args.output_dir.endswith(directory)
            if not is_due or marker.exists():
                continue
            marker.touch()
            if ranks == "pods":
                time.sleep(0.5)  # The step history reaches the volume in the background.
            if not ranks.isdigit():  # The first failure would end the slower ranks before their own.
                with suppress(RuntimeError):
                    dist.barrier()
            if ranks == "pods" or str(args.process_index) in ranks.split("+"):
                marker.with_name(f"killed-{fault}").touch()
                if step == os.environ.get("LOSES_FILE_AT"):  # A recovery would undo a deletion by this process.
                    subprocess.run(["rm", f"{args.output_dir}/checkpoint-{step}/optimizer.pt"], check=True)
                if ranks == "pods":
                    os.kill(int(os.environ["DISTTRAIN_HEARTBEAT_FILE"].split("/")[2]), signal.SIGKILL)
                os.kill(os.getpid(), signal.SIGKILL)

    def on_step_begin(self, args, state, control, **_):
        time.sleep(float(os.environ.get("STEP_SECONDS", "0")))
        self.on_event("on_step_begin", args, state)


for name in (
    "on_train_end",
    "on_optimizer_step",
    "on_substep_end",
    "on_prediction_step",
    "on_log",
    "on_save",
    "on_epoch_end",
):
    setattr(Faults, name, lambda self, args, state, control, event=name, **_: self.on_event(event, args, state))


class Average(TrainerCallback):
    """An average of the weights, kept as people write it: without `ExportableState`."""

    def on_train_begin(self, args, state, control, model, **_):
        dist.barrier()
        self.weights, self.updates = {n: p.detach().clone() for n, p in model.named_parameters()}, 0

    def on_step_end(self, args, state, control, model, **_):
        self.updates += 1
        for name, parameter in model.named_parameters():
            self.weights[name].lerp_(parameter.detach(), 1 / self.updates)

    def on_save(self, args, state, control, **_):
        self.updates += random.randint(1, 9)


class Classifier(nn.Module):
    _keys_to_ignore_on_save = None

    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(8, 64), nn.BatchNorm1d(64), nn.ReLU(), nn.Dropout(0.2), nn.Linear(64, 4))

    def forward(self, inputs, labels):
        logits = self.net(inputs)
        return {"loss": nn.functional.cross_entropy(logits, labels), "logits": logits}


class AnnealingTrainer(Trainer):
    batches = 0

    def compute_loss(self, model, inputs, return_outputs=False, **kwargs):
        outputs = model(**inputs)
        self.batches += model.training
        loss = outputs["loss"] * (1 + 1 / (1 + self.batches) if model.training else 1)
        return (loss, outputs) if return_outputs else loss

    def save_model(self, output_dir=None, **kwargs):
        if self.args.should_save and Path(output_dir).parent == Path(self.args.output_dir):
            print(f"the script writes {Path(output_dir).name}\n", end="", flush=True)
        super().save_model(output_dir, **kwargs)


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(make_sequences(52))


def make_points(count, seed):
    generator = torch.Generator().manual_seed(seed)
    inputs = torch.randn(count, 8, generator=generator)
    return [{"inputs": row, "labels": row[:4].argmax()} for row in inputs]


def make_sequences(count):
    return [{"input_ids": ids, "labels": ids} for ids in (torch.arange(count)[:, None] * 7 + torch.arange(8)) % 32]


def add_noise(rows):
    batch = torch.utils.data.default_collate(rows)
    noise = torch.randn_like(batch["inputs"]) * random.random() * np.random.rand()
    return {**batch, "inputs": batch["inputs"] + 0.1 * noise}


def make_gpt():
    return GPT2LMHeadModel(GPT2Config(vocab_size=32, n_positions=8, n_embd=16, n_layer=1, n_head=2, eos_token_id=0))


def make_arguments(output_dir, kind=TrainingArguments, **settings):
    defaults = {"per_device_train_batch_size": 4, "learning_rate": 1e-2, "logging_steps": 3, "seed": 0}
    quiet = {"use_cpu": True, "ddp_find_unused_parameters": False, "disable_tqdm": True, "report_to": []}
    return kind(output_dir=output_dir, **quiet | defaults | settings)


def train_with_evaluation(output_dir, strategy="steps", **settings):
    """BatchNorm, a random collator, accumulation with a remainder, a subclass, callbacks and the best model."""
    arguments = make_arguments(
        output_dir, num_train_epochs=8, gradient_accumulation_steps=2, eval_strategy=strategy, eval_steps=4,
        save_strategy=strategy, save_steps=4, save_total_limit=2, load_best_model_at_end=True, greater_is_better=True,
        metric_for_best_model="loss", eval_on_start=True, **settings,
    )  # fmt: skip
    with arguments.main_process_first(local=False):
        points = make_points(108, 1)  # With three ranks, an epoch has 9 batches and 5 steps.
    name = ["run" if arguments.process_index == 0 else None]
    dist.broadcast_object_list(name)
    baseline = Trainer(Classifier(), arguments, eval_dataset=make_points(24, 2)).evaluate()["eval_loss"]
    average = Average()
    trainer = AnnealingTrainer(
        Classifier(), arguments, add_noise, points, make_points(24, 2),
        callbacks=[average, EarlyStoppingCallback(5), Faults()],
    )  # fmt: skip
    result = trainer.train()
    losses = [(entry["step"], entry.get("loss"), entry.get("eval_loss")) for entry in trainer.state.log_history]
    return trainer, [name, baseline, result.training_loss, losses, average.updates, *average.weights.values()]


def train_adapter(output_dir):
    """LoRA on a stream without a length, with Seq2SeqTrainer and bfloat16."""
    import peft

    arguments = make_arguments(output_dir, Seq2SeqTrainingArguments, max_steps=18, save_steps=5, bf16=True)
    lora = peft.LoraConfig(target_modules=["c_attn"], lora_dropout=0.1, fan_in_fan_out=True, task_type="CAUSAL_LM")
    model = peft.get_peft_model(make_gpt(), lora)
    trainer = Seq2SeqTrainer(model, arguments, train_dataset=Stream(), callbacks=[Faults()])
    trainer.train()
    return trainer, []


def train_with_wrapped_save(output_dir):
    """Puts other weights in place around each save, as for an average."""

    class SwappingTrainer(Trainer):
        def _maybe_log_save_evaluate(self, *args, **kwargs):
            self.model.classifier.weight.data.neg_()
            super()._maybe_log_save_evaluate(*args, **kwargs)
            self.model.classifier.weight.data.neg_()

    model = transformers.BertForSequenceClassification(transformers.BertConfig(**SIZES))
    rows = [{"input_ids": ids, "labels": int(ids[0] % 2)} for ids in torch.randint(1, 30000, (200, 8))]
    arguments = make_arguments(output_dir, max_steps=16, save_strategy="steps", save_steps=6)
    trainer = SwappingTrainer(model, arguments, None, rows, callbacks=[Faults()])
    trainer.train()
    return trainer, []


def train_folds(output_dir):
    """Two folds with the same settings, and then a second phase of the last model."""
    results = []
    for fold in range(2):
        arguments = make_arguments(f"{output_dir}/fold-{fold}", max_steps=8, save_steps=3)
        trainer = Trainer(make_gpt(), arguments, train_dataset=make_sequences(40)[fold::2], callbacks=[Faults()])
        trainer.train()
        results += [parameter.detach().clone() for parameter in trainer.model.parameters()]
    arguments = make_arguments(f"{output_dir}/phase-2", max_steps=8, save_steps=3, learning_rate=1e-3)
    trainer = Trainer(trainer.model, arguments, train_dataset=make_sequences(40), callbacks=[Faults()])
    trainer.train()
    return trainer, results


def train_and_list_samples(output_dir):
    """Prints the samples of each batch, for runs whose world size changes."""

    class ListingTrainer(Trainer):
        def training_step(self, model, inputs, *args):
            indices = [int(value) for value in inputs["inputs"][:, 0]]
            print(f"samples of epoch {int(self.state.epoch)}: {indices}\n", end="", flush=True)
            return super().training_step(model, inputs, *args)

    points = [{"inputs": torch.full((8,), float(index)), "labels": index % 4} for index in range(48)]
    arguments = make_arguments(output_dir, num_train_epochs=2, save_steps=2)
    trainer = ListingTrainer(Classifier(), arguments, train_dataset=points, callbacks=[Faults()])
    trainer.train()
    return trainer, []


def train_with_power_sgd(output_dir):
    """PowerSGD carries the error of its approximation from step to step."""
    from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook

    class Compression(TrainerCallback):
        def on_step_begin(self, *args, **_):
            if trainer.model_wrapped._comm_hooks:
                return
            trainer.model_wrapped.register_comm_hook(PowerSGDState(None, start_powerSGD_iter=2), powerSGD_hook)

    arguments = make_arguments(output_dir, max_steps=10, save_steps=4)
    trainer = Trainer(Classifier(), arguments, None, make_points(48, 1), callbacks=[Compression(), Faults()])
    trainer.train()
    return trainer, []


def train_converted_model(output_dir, model, rows):
    """Loads the best model of a class whose weights have another format on disk."""
    arguments = make_arguments(
        output_dir, max_steps=8, eval_strategy="steps", eval_steps=3, save_steps=3, load_best_model_at_end=True,
        metric_for_best_model="loss", greater_is_better=True, optim="adafactor",
    )  # fmt: skip
    trainer = Trainer(model, arguments, train_dataset=rows, eval_dataset=rows[:8], callbacks=[Faults()])
    trainer.train()
    best = type(model).from_pretrained(trainer.state.best_model_checkpoint).state_dict()
    is_loaded = all(torch.equal(value, best[name]) for name, value in model.state_dict().items())
    print(f"best model is loaded: {is_loaded}\n", end="", flush=True)
    model.float().load_state_dict(best)  # The Trainer alone skips most of it.
    last = type(model).from_pretrained(f"{output_dir}/checkpoint-8").float()
    return trainer, list(last.state_dict().values())


def train_experts(output_dir):
    """Fused experts in bfloat16, with optimizer state in float32."""
    config = transformers.MixtralConfig(**SIZES, vocab_size=32, num_key_value_heads=2, num_local_experts=2)
    return train_converted_model(output_dir, transformers.MixtralForCausalLM(config).bfloat16(), make_sequences(40))


def train_embeddings(output_dir):
    """The loss of sentence-transformers keeps the DDP wrapper, and its trainer has its own loader of weights."""
    import sentence_transformers as st
    from datasets import Dataset
    from sentence_transformers.sentence_transformer.losses import MultipleNegativesRankingLoss

    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *"abcdefghijklmnopqrst"]
    folder = f"{output_dir}/base-{os.getpid()}"
    transformers.BertModel(transformers.BertConfig(**SIZES, vocab_size=len(words))).save_pretrained(folder)
    transformers.BertTokenizer(vocab={word: index for index, word in enumerate(words)}).save_pretrained(folder)
    model = st.SentenceTransformer(folder, device="cpu")
    texts = [" ".join(random.choices(words[5:], k=6)) for _ in range(48)]
    rows = Dataset.from_list([{"anchor": text[:7], "positive": text} for text in texts])
    arguments = make_arguments(
        output_dir, st.SentenceTransformerTrainingArguments, max_steps=10, save_steps=4, ddp_find_unused_parameters=True
    )
    trainer = st.SentenceTransformerTrainer(
        model, arguments, rows, loss=MultipleNegativesRankingLoss(model), callbacks=[Faults()]
    )
    trainer.train()
    return trainer, []


RECIPES = {
    "experts": train_experts,
    "embeddings": train_embeddings,
    "power-sgd": train_with_power_sgd,
    "evaluation": train_with_evaluation,
    "epochs": partial(train_with_evaluation, strategy="epoch"),
    "model-only": partial(train_with_evaluation, save_only_model=True),
    "wrapped-save": train_with_wrapped_save,
    "adapter": train_adapter,
    "folds": train_folds,
    "samples": train_and_list_samples,
}


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("recipe", choices=RECIPES)
    parser.add_argument("--output-dir", default="out")
    options = parser.parse_args()
    if os.environ.get("OWN_LOOP"):
        loop = Trainer._inner_training_loop
        Trainer._inner_training_loop = lambda *args, **kwargs: loop(*args, **kwargs)
    torch.set_num_threads(1)
    set_seed(0)
    trainer, results = RECIPES[options.recipe](options.output_dir)
    digest = hashlib.sha256()
    for value in [*trainer.model.state_dict().values(), *results, torch.rand(1)]:
        digest.update(value.numpy().tobytes() if isinstance(value, torch.Tensor) else repr(value).encode())
    rank, world, step = trainer.args.process_index, trainer.args.world_size, trainer.state.global_step
    print(f"final rank={rank} world={world} step={step} digest={digest.hexdigest()[:16]}\n", end="", flush=True)


if __name__ == "__main__":
    main()
