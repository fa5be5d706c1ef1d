name: saga
jobs:
  flight: {run: "task:saga.book", config: {kind: flight}}
  hotel: {run: "task:saga.book", config: {kind: hotel}, needs: [flight]}
  car: {run: "task:saga.book", config: {kind: car}, needs: [hotel]}

  cancel_flight: {run: "task:saga.cancel", undoes: flight, handles_unknown: true}
  cancel_hotel: {run: "task:saga.cancel", undoes: hotel, handles_unknown: true}
  cancel_car: {run: "task:saga.cancel", undoes: car, handles_unknown: true}
