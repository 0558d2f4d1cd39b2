"""A Composer trainer with a schedule and an algorithm. The lines between `disttrain` and `end` are added."""

import torch
from composer import Callback, Trainer
from composer.algorithms import LabelSmoothing
from composer.models import ComposerClassifier
from composer.optim import CosineAnnealingWithWarmupScheduler, DecoupledAdamW
from composer.utils import dist
from digits_data import EPOCHS, create_network, load_datasets, print_digest
from torch.utils.data import DataLoader

# disttrain
from disttrain_runtime import protect


class EndStep(Callback):
    """Saves the trainer's clock, and ends each step."""

    def state_dict(self):
        return state.timestamp.state_dict()

    def load_state_dict(self, saved):
        state.timestamp.load_state_dict(saved)

    def batch_end(self, state, logger):
        session.end_step()


# end
dist.initialize_dist("cpu")
torch.manual_seed(0)
loader, validation = (
    DataLoader(dataset, batch_size=64, sampler=dist.get_sampler(dataset, shuffle=True))
    for dataset in load_datasets(is_shared=True)
)
model = ComposerClassifier(create_network(), num_classes=10)
optimizer = DecoupledAdamW(model.parameters(), lr=0.01)
trainer = Trainer(
    model=model,
    optimizers=optimizer,
    schedulers=CosineAnnealingWithWarmupScheduler("1ep"),
    algorithms=[LabelSmoothing(0.1)],
    train_dataloader=loader,
    eval_dataloader=validation,
    max_duration=f"{EPOCHS}ep",
    device="cpu",
    seed=0,
    progress_bar=False,
)

# disttrain
state, clock = trainer.state, EndStep()
state.callbacks.append(clock)
with protect(
    model=state.model, optimizer=optimizer, schedulers=state.schedulers, clock=clock, loader=loader
) as session:
    if not session.is_finished:
        # end
        trainer.fit()

print_digest(model.parameters())
