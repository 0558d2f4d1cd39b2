"""An ignite engine with a schedule for each epoch. The lines between `disttrain` and `end` are added."""

import torch
import torch.distributed as dist
from digits_data import EPOCHS, create_loaders, create_network, print_digest
from ignite.engine import Events, create_supervised_evaluator, create_supervised_trainer
from ignite.handlers import CosineAnnealingScheduler
from ignite.metrics import Accuracy

# disttrain
from disttrain_runtime import protect
# end

dist.init_process_group("gloo")
torch.manual_seed(0)
loader, validation = create_loaders()
model = torch.nn.parallel.DistributedDataParallel(create_network())
optimizer = torch.optim.AdamW(model.parameters())
trainer = create_supervised_trainer(model, optimizer, torch.nn.CrossEntropyLoss())
evaluator = create_supervised_evaluator(model, {"accuracy": Accuracy()})
scheduler = CosineAnnealingScheduler(optimizer, "lr", 0.01, 0.001, cycle_size=EPOCHS)
trainer.add_event_handler(Events.EPOCH_STARTED, scheduler)
trainer.add_event_handler(Events.EPOCH_COMPLETED, lambda: print(evaluator.run(validation).metrics))

# disttrain
with protect(model=model, optimizer=optimizer, trainer=trainer, scheduler=scheduler, loader=loader) as session:
    trainer.add_event_handler(Events.ITERATION_COMPLETED, lambda: session.end_step(trainer.state.output))
    # end
    trainer.run(loader, max_epochs=EPOCHS)

print_digest(model.parameters())
dist.destroy_process_group()
