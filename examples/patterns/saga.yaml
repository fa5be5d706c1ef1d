name: saga
jobs:
  flight: {run: "task:saga.book_flight"}
  hotel: {run: "task:saga.book_hotel", needs: [flight]}
  car: {run: "task:saga.book_car", needs: [hotel]}

  cancel_flight: {run: "task:saga.cancel_flight", undoes: flight}
  cancel_hotel: {run: "task:saga.cancel_hotel", undoes: hotel}
