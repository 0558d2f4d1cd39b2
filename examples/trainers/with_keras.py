"""Keras 3 on its torch backend, with `fit` and callbacks. The lines between `disttrain` and `end` are added."""

import os

os.environ["KERAS_BACKEND"] = "torch"

import keras
import torch.distributed as dist
from digits_data import EPOCHS, create_loaders, print_digest

# disttrain
from disttrain_runtime import protect


class EndStep(keras.callbacks.Callback):
    """Lets Keras count the batches that are done without training on them, and ends the other steps.

    After a shortened epoch, Keras 3.16 would draw one random number fewer, and so shuffle later epochs differently.
    """

    def on_train_batch_begin(self, batch, logs=None):
        self.model.train_function = (lambda _: {}) if batch < session.batch else train_function

    def on_train_batch_end(self, batch, logs=None):
        if batch >= session.batch:
            session.end_step()


# end
dist.init_process_group("gloo")
keras.utils.set_random_seed(0)
loader, validation = create_loaders()
layers = keras.layers
model = keras.Sequential([keras.Input([64]), layers.Dense(128, "relu"), layers.Dropout(0.2), layers.Dense(10)])
model.compile(keras.optimizers.AdamW(0.01), keras.losses.SparseCategoricalCrossentropy(from_logits=True))
callbacks = [keras.callbacks.LearningRateScheduler(lambda epoch, rate: 0.95 * rate)]

# disttrain
model.test_on_batch(*validation.dataset[:1])  # This builds the loss and the metrics.
model.optimizer.build(model.trainable_variables)
model.make_train_function()
train_function = model.train_function
with protect(model=model, optimizer=model.optimizer, callbacks=callbacks, loader=loader) as session:
    callbacks = [*callbacks, EndStep()]
    model.fit(loader, validation_data=validation, epochs=EPOCHS, callbacks=callbacks, initial_epoch=session.epoch)
# end

print_digest(variable.value for variable in model.weights)
dist.destroy_process_group()
