# Our images with the code of another commit, whose checkout is the build context.

# The demo image lends its bytecode to the job, so with ours the other commit would have to compile its runtime.
FROM docker.io/disttrain/demo:dev AS demo
USER 0
RUN rm -r /opt/disttrain
COPY examples/digits /opt/disttrain/digits
COPY trainer_image /opt/disttrain
RUN python -m compileall -q --invalidation-mode checked-hash /opt/disttrain
USER 1000:1000

FROM docker.io/disttrain/operator:dev AS operator
USER 0
RUN rm -r /opt/disttrain /opt/bundle/lib/disttrain_runtime /opt/bundle/lib/disttrain_contract
COPY trainer_image/bundle /opt/bundle
COPY trainer_image/disttrain_runtime /opt/bundle/lib/disttrain_runtime
COPY trainer_image/disttrain_contract /opt/bundle/lib/disttrain_contract
COPY operator /opt/disttrain
RUN cp -R /opt/bundle/lib/disttrain_contract /opt/disttrain \
 && python -m compileall -q --invalidation-mode checked-hash /opt/disttrain /opt/bundle/lib \
 && chmod -R a+rX /opt/bundle/lib /opt/bundle/bin /opt/bundle/tools
USER 1000:1000
