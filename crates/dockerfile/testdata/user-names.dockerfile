FROM accounts
RUN mkdir -m 777 /out
USER app
RUN echo "$(id -u) $(id -g) $(id -G) $HOME" > /out/app
USER app:staff
RUN echo "$(id -u) $(id -g)" > /out/staff
USER root
RUN id -u > /out/root
