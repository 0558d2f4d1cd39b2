# The operator image with the operator and the runtime of another commit, whose checkout is the build context.
FROM docker.io/disttrain/operator:dev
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
