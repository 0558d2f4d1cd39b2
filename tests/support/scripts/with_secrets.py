"""Trains with the client that its first argument names, has secrets in its settings, and saves nothing.

The secrets come from its options, from HF_TOKEN, DB_PASSWORD and DATABASE_URL, and from secret.txt. Step 5 raises an
error once, whose message has all that the job was given.
"""

import argparse
import os
from pathlib import Path

import torch
from torch.utils.data import DataLoader

STEPS = 8
token, code, url = (os.environ[name] for name in ("HF_TOKEN", "DB_PASSWORD", "DATABASE_URL"))
api_key = Path("secret.txt").read_text()
rows = [{"x": x} for x in torch.linspace(-1, 1, 4 * STEPS).view(STEPS, 4)]


def fail_once(step, password):
    if step == 5 and not Path("failed").exists():
        Path("failed").touch()
        raise RuntimeError(f"the server has rejected {token}, {code} and {password} at {url}")


def train_loop(settings):
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    requests = []
    for step, row in enumerate(rows, 1):
        requests.append(f"step {step} for {code}")
        fail_once(step, settings["password"])
        optimizer.zero_grad()
        model(row["x"]).square().mean().backward()
        optimizer.step()
        assert settings["login"] == ("me", code) and settings["api_key"] == api_key
    assert requests[0] == f"step 1 for {code}"


def train_protect(settings):
    from disttrain_runtime import protect

    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    loader = DataLoader(rows)
    with protect(model=model, optimizer=optimizer, loader=loader) as session:
        for row in loader:
            fail_once(session.step + 1, settings["password"])
            optimizer.zero_grad()
            (loss := model(row["x"]).square().mean()).backward()
            optimizer.step()
            session.end_step(loss)


def create_hub_model(settings):
    from transformers import PretrainedConfig, PreTrainedModel

    class Model(PreTrainedModel):
        def __init__(self, config):
            super().__init__(config)
            self.layer = torch.nn.Linear(4, 1)
            self.post_init()

        def forward(self, x):
            return {"loss": self.layer(x).square().mean()}

    return Model(PretrainedConfig(tracker=settings))


def train_trainer(settings):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Failure(TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            assert args.hub_token == token
            fail_once(state.global_step + 1, settings["password"])

    arguments = TrainingArguments(
        "out", 1, max_steps=STEPS, hub_token=token, save_strategy="no", use_cpu=True, disable_tqdm=True
    )
    arguments.extra = settings
    Trainer(create_hub_model(settings), arguments, train_dataset=rows, callbacks=[Failure()]).train()


def train_lightning(settings):
    import lightning

    class Data(lightning.LightningDataModule):
        def __init__(self, url):
            super().__init__()
            self.save_hyperparameters()

        def train_dataloader(self):
            return DataLoader(rows)

    class Module(lightning.LightningModule):
        def __init__(self, hub_token, options):
            super().__init__()
            self.save_hyperparameters()
            self.layer = torch.nn.Linear(4, 1)

        def training_step(self, batch):
            assert (self.hparams.hub_token, self.hparams.options.api_key) == (token, api_key)
            fail_once(self.global_step + 1, settings["password"])
            return self.layer(batch["x"]).square().mean()

        def on_load_checkpoint(self, checkpoint):
            self.hparams.update(checkpoint["hyper_parameters"])

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    trainer = lightning.Trainer(
        max_epochs=1, accelerator="cpu", logger=False, enable_checkpointing=False, enable_progress_bar=False
    )
    trainer.fit(Module(token, argparse.Namespace(**settings)), Data(url))


def describe_settings(password):
    settings = {"password": password, "api_key": api_key, "hub": token, "url": url, "login": ("me", code)}
    print(settings)
    return settings


def build(password: str):
    from disttrain_runtime import Task

    return Task(
        model=create_hub_model(describe_settings(password)),
        train_data=rows,
        optimizer=lambda parameters: torch.optim.SGD(parameters, 0.1),
        batch_size=1,
        epochs=1,
        on_step=lambda state: fail_once(state.step, password),
    )


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("client")
    parser.add_argument("--password")
    options = parser.parse_args()
    torch.manual_seed(0)
    globals()[f"train_{options.client}"](describe_settings(options.password))
