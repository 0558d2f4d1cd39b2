"""A fastai learner with the one-cycle policy. The lines between `disttrain` and `end` are added."""

import torch
import torch.distributed as dist
from digits_data import EPOCHS, create_network, load_datasets, print_digest
from fastai.basics import *
from fastai.callback.all import *

# disttrain
from disttrain_runtime import protect


class EndStep(Callback):
    """Skips the epochs and batches that are done, and ends each step."""

    order, run_valid = 100, False

    def before_epoch(self):
        # The other callbacks would log and save the skipped epochs again.
        self.muted = [cb for cb in self.learn.cbs if cb.run and cb is not self and self.epoch < session.epoch]
        for cb in self.muted:
            cb.run = False
        if self.epoch < session.epoch:
            raise CancelEpochException

    def after_epoch(self):
        for cb in self.muted:
            cb.run = True

    def before_batch(self):
        if self.iter < session.batch:
            raise CancelBatchException

    def after_step(self):
        session.end_step()


# end
dist.init_process_group("gloo")
set_seed(0)
training, validation = load_datasets()
loaders = DataLoaders(DataLoader(training, bs=64, shuffle=True), DataLoader(validation, bs=128), device="cpu")
model = torch.nn.parallel.DistributedDataParallel(create_network())
learner = Learner(loaders, model, loss_func=CrossEntropyLossFlat(), metrics=accuracy)

# disttrain
learner.create_opt()
with protect(model=model, optimizer=learner.opt, loader=loaders.train) as session:
    learner.add_cb(EndStep())
    # end
    learner.fit_one_cycle(EPOCHS, 0.01)

print_digest(model.parameters())
dist.destroy_process_group()
